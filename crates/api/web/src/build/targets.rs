//! The tab Targets of a build: the top-level targets from its build events, failures first.

use bbb_build_events::Target;
use bbb_html::{Column, Filters, Table, format};
use maud::html;
use serde::Serialize;

use super::frame::{self, Tab};
use super::invocation::Invocation;
use super::labels;
use super::list::{Paged, Search, Window, choice};
use crate::memo::blocking;
use crate::urls;
use crate::visit::{Answer, Visit};

const STATUSES: [(&str, &str); 5] = [
    ("", "Any"),
    ("failed", "Failed"),
    ("built", "Built"),
    ("pending", "Pending"),
    ("skipped", "Skipped"),
];

#[derive(Serialize)]
struct View<'a> {
    targets: Paged<&'a Target>,
}

pub(super) async fn page(visit: Visit, build: Invocation) -> Answer {
    blocking(move || show(&visit, &build)).await?
}

fn show(visit: &Visit, build: &Invocation) -> Answer {
    let search = Search::of(visit)?;
    let status = choice(visit, "status", &STATUSES)?;
    let mut targets: Vec<_> = build.events.targets.iter().collect();
    targets.retain(|target| {
        (status.is_empty() || labels::target(target.status).text.eq_ignore_ascii_case(status))
            && search.matches(&[&target.label, &target.kind])
    });
    targets.sort_by_key(|target| (labels::target(target.status).urgency(), &target.label));
    let view = View { targets: Window::of(visit)?.cut(targets) };
    frame::answer(visit, build, Tab::Targets, &view, |page| {
        let none =
            frame::no_rows(visit, build, "targets", "No target was analyzed. The log says why.");
        page.body(
            Filters::new(&visit.url)
                .text("q", "Label or rule")
                .select("status", "Result", &STATUSES),
        )
        .body(table(visit, build, &view.targets.items).or(none))
        .body(view.targets.links(&visit.url))
    })
}

fn table(visit: &Visit, build: &Invocation, targets: &[&Target]) -> Table {
    let columns = [
        Column::main("Target"),
        Column::text("Result").wide_only(),
        Column::text("Rule").wide_only(),
        Column::text("Configuration").wide_only(),
        Column::number("In this build"),
    ];
    let mut table = Table::new("Targets", columns);
    for target in targets {
        let label = labels::target(target.status);
        let configuration = build.events.configurations.get(&target.configuration);
        let of_target = |page| build.url(page).with("target", &target.label);
        table.row(&[
            &html! {
                (label.icon())
                (visit.link(&urls::target(&target.label), &target.label))
                span.sub { (labels::joined(&[&target.aspect, &format::clip(&target.failure, 160)])) }
            },
            &label.text,
            &target.kind,
            &configuration.map_or("", |configuration| &configuration.mnemonic),
            &html! { span.links {
                @if !target.outputs.is_empty() { a href=(of_target("files")) { "Files" } }
                a href=(of_target("actions")) { "Actions" }
            } },
        ]);
    }
    table
}
