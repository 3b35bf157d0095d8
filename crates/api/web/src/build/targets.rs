//! A build's Targets tab: the top-level targets from its build events, failures first.

use std::collections::{BTreeSet, HashMap};

use bbb_build_events::{Build, Target, TargetStatus};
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

/// The failed actions of a build. Bazel gives the message of such an action to each target that
/// needs it, and may give none to the target that owns it.
pub(super) struct FailedActions<'a> {
    message_by_label: HashMap<&'a str, &'a str>,
    labels_by_message: HashMap<&'a str, BTreeSet<&'a str>>,
}

impl<'a> FailedActions<'a> {
    pub(super) fn of(build: &'a Build) -> Self {
        let mut all = Self { message_by_label: HashMap::new(), labels_by_message: HashMap::new() };
        for action in &build.failed_actions {
            all.message_by_label.insert(&action.label, &action.failure);
            all.labels_by_message.entry(&action.failure).or_default().insert(&action.label);
        }
        all
    }

    /// Whether the target with this label owns one.
    pub(super) fn is_of(&self, label: &str) -> bool {
        self.message_by_label.contains_key(label)
    }

    /// If `target` has failed by the action of another target: the labels that this can be.
    fn dependencies(&self, target: &Target) -> Option<&BTreeSet<&'a str>> {
        let is_by_another = target.status == TargetStatus::Failed && !self.is_of(&target.label);
        let message = Some(&*target.failure).filter(|it| is_by_another && !it.is_empty())?;
        self.labels_by_message.get(message)
    }

    fn reason<'b>(&'b self, target: &'b Target) -> &'b str {
        match self.message_by_label.get(&*target.label) {
            Some(own) if target.status == TargetStatus::Failed && target.failure.is_empty() => own,
            _ => &target.failure,
        }
    }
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
    let failed = FailedActions::of(&build.events);
    targets.sort_by_key(|it| {
        (labels::target(it.status).urgency(), !failed.is_of(&it.label), &it.label)
    });
    let view = TargetsView { targets: PageWindow::of(request)?.paginate(targets) };
    frame::respond(request, build, Tab::Targets, &view, |page| {
        let none =
            frame::no_rows(request, build, "targets", "No target was analyzed. The log says why.");
        page.body(
            Filters::new(&request.url)
                .text("q", "Label or rule")
                .select("status", "Result", &STATUSES),
        )
        .body(table(request, build, &view.targets.items, &failed).or(none))
        .body(view.targets.links(&request.url))
    })
}

fn table(
    request: &PageRequest,
    build: &Invocation,
    targets: &[&Target],
    failed: &FailedActions<'_>,
) -> Table {
    let columns = [
        Column::main("Target"),
        Column::text("Result"),
        Column::text("Rule"),
        Column::text("Configuration"),
        Column::number("In this build"),
    ];
    let mut table = Table::new("Targets", columns);
    for target in targets {
        let mut label = labels::target(target.status);
        let reason = match failed.dependencies(target) {
            Some(dependencies) => {
                label.text = "Dependency failed";
                match dependencies.first().filter(|_| dependencies.len() == 1) {
                    Some(only) => format!("It needs {only}, which has failed"),
                    None => "It needs a target that has failed".to_owned(),
                }
            }
            None => failed.reason(target).to_owned(),
        };
        let configuration = build.events.configurations.get(&target.configuration);
        let of_target = |page| build.url(page).with("target", &target.label);
        table.row(&[
            &html! {
                (label.icon())
                (request.link(&urls::target(&target.label), &target.label))
                span.sub { (labels::joined(&[&target.aspect, &format::clip(&reason, 160)])) }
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
