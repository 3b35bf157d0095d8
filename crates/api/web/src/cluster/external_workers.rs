//! The table of external workers and the page of one such worker. External workers are not cluster
//! members, so the data comes from the scheduler's snapshot.

use bbb_html::{
    Column, Figures, KeyValues, Nav, Page, Table, Tone, Url, meter, section, status, status_icon,
};
use bbb_tracker::LiveAction;
use maud::html;
use serde::Serialize;

use super::{
    calls::{LiveCall, in_progress},
    state::ExternalWorker,
};
use crate::{
    site::{Finding, Notice},
    urls,
};

#[derive(Serialize)]
pub(super) struct WorkerView {
    pub(super) worker: ExternalWorker,
    #[serde(skip)]
    pub(super) findings: Vec<Finding>,
    pub(super) actions: Vec<LiveAction>,
    pub(super) calls: Vec<LiveCall>,
}

impl ExternalWorker {
    fn state(&self, findings: &[Finding]) -> (Tone, String) {
        let (tone, label) = match (&self.trouble, self.draining) {
            (_, true) => (Tone::Neutral, "Leaving"),
            (Some(_), _) => (Tone::Warn, "Taken out"),
            (None, _) => (Tone::Good, "Attached"),
        };
        let finding = Finding::first_of(&self.name, findings).filter(|_| tone == Tone::Good);
        finding.unwrap_or_else(|| (tone, label.to_owned()))
    }
}

pub(super) fn table(workers: &[ExternalWorker], findings: &[Finding]) -> Table {
    let columns = [
        Column::main("Worker"),
        Column::text("System"),
        Column::text("Pools"),
        Column::number("Busy slots"),
    ];
    let mut table = Table::new("External workers", columns);
    for worker in workers {
        let (tone, label) = worker.state(findings);
        let name = html! {
            (status_icon(tone, &label)) a href=(urls::node(&worker.name)) { (worker.name) }
            @if tone != Tone::Good { span.sub { (label) } }
        };
        let system = ["OSFamily", "Arch"]
            .iter()
            .filter_map(|name| worker.platform.get(*name).map(String::as_str));
        let slots = html! { (worker.busy_slots) " of " (worker.slots) (meter(worker.busy_slots.into(), worker.slots.into())) };
        table.row(&[&name, &Vec::from_iter(system).join(" "), &worker.pools.join(", "), &slots]);
    }
    table
}

pub(super) fn draw(WorkerView { worker, findings, actions, calls }: &WorkerView) -> Page {
    let (tone, label) = worker.state(findings);
    let platform =
        html! { @for (name, value) in &worker.platform { div.mono { (name) "=" (value) } } };
    let details = KeyValues::new()
        .row("Platform", platform)
        .row("Trouble", worker.trouble.as_deref().unwrap_or_default());
    Page::new(Nav::Cluster, &worker.name)
        .crumb("Nodes", &Url::new("/nodes"))
        .meta(status(tone, &label))
        .meta("External worker")
        .body(html! { div.stack { @for finding in findings { (Notice::from(finding)) } } })
        .body(Figures::new().figure(
            "Busy slots",
            worker.busy_slots,
            format!("of {}", worker.slots),
        ))
        .body(section("Details", details))
        .body(section("In progress", in_progress(calls, actions, "The worker is idle.")))
        .live(true)
}
