//! A build's Targets tab: the top-level targets from its build events, failures first.

use bbb_build_events::Target;
use bbb_html::{Column, Filters, Table, format};
use maud::html;
use serde::Serialize;

use super::frame::{self, Tab};
use super::invocation::Invocation;
use super::labels;
use super::paging::{PageWindow, Paged, TextFilter, choice};
use crate::memo::blocking;
use crate::request::{PageRequest, PageResult};
use crate::urls;

const STATUSES: [(&str, &str); 5] = [
    ("", "Any"),
    ("failed", "Failed"),
    ("built", "Built"),
    ("pending", "Pending"),
    ("skipped", "Skipped"),
];

#[derive(Serialize)]
struct TargetsView<'a> {
    targets: Paged<&'a Target>,
}

pub(super) async fn page(request: PageRequest, build: Invocation) -> PageResult {
    blocking(move || show(&request, &build)).await?
}

fn show(request: &PageRequest, build: &Invocation) -> PageResult {
    let search = TextFilter::of(request)?;
    let status = choice(request, "status", &STATUSES)?;
    let mut targets: Vec<_> = build.events.targets.iter().collect();
    targets.retain(|target| {
        (status.is_empty() || labels::target(target.status).text.eq_ignore_ascii_case(status))
            && search.matches(&[&target.label, &target.kind])
    });
    targets.sort_by_key(|target| (labels::target(target.status).urgency(), &target.label));
    let view = TargetsView { targets: PageWindow::of(request)?.paginate(targets) };
    frame::respond(request, build, Tab::Targets, &view, |page| {
        let none =
            frame::no_rows(request, build, "targets", "No target was analyzed. The log says why.");
        page.body(
            Filters::new(&request.url)
                .text("q", "Label or rule")
                .select("status", "Result", &STATUSES),
        )
        .body(table(request, build, &view.targets.items).or(none))
        .body(view.targets.links(&request.url))
    })
}

fn table(request: &PageRequest, build: &Invocation, targets: &[&Target]) -> Table {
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
                (request.link(&urls::target(&target.label), &target.label))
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
