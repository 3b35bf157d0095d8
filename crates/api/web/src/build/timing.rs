//! A build's Timing tab: the frame of the Gantt chart, which `timeline.js` draws in the browser,
//! the chart's data, and the same content as tables.

use std::io::Read;

use axum::response::IntoResponse;
use bbb_html::{
    Asset, Column, Table, Url, asset, empty, format, linked_stacked_bar, meter, section_with,
};
use bbb_timeline::{ExecutionTotals, Timeline, TimelineStep, WorkerTotals};
use http::header::{ACCEPT_ENCODING, CONTENT_ENCODING};
use maud::{Html, html};
use serde::Serialize;

use super::frame::{self, Tab};
use super::invocation::Invocation;
use super::labels::{self, or_dash};
use super::paging::{PageWindow, Paged};
use super::{progress, time_spent, timeline_loader};
use crate::error::Error;
use crate::headline::{self, Headline};
use crate::listings::quiet_link;
use crate::memo::blocking;
use crate::request::{PageRequest, PageResult};

pub(super) const SCRIPT: Asset = asset!("timeline.js");
pub(super) const CANVAS_SCRIPT: Asset = asset!("timeline-canvas.js");

const PAGE_ROWS: usize = 15;

#[derive(Serialize)]
struct TimingView<'a> {
    critical_path: Paged<&'a TimelineStep>,
    critical_path_estimated: bool,
    phases: Paged<&'a TimelineStep>,
    workers: Paged<&'a WorkerTotals>,
    mnemonics: Paged<&'a ExecutionTotals>,
    notes: &'a [String],
    #[serde(rename = "conclusions")]
    headlines: Vec<Headline>,
}

pub(super) async fn page(request: PageRequest, build: Invocation) -> PageResult {
    let unfinished = progress::read(&request.site, &build).await;
    let timeline =
        timeline_loader::load(&request.site, &request.visitor, &build, &unfinished.actions).await?;
    let headlines = if build.is_call() {
        Vec::new()
    } else if build.is_running() || !unfinished.actions.is_empty() {
        progress::headlines(&request, &build, &unfinished).await
    } else {
        time_spent::of_timeline(&request, &build, &timeline).into_iter().collect()
    };
    let window = |name| PageWindow::named(&request, name, PAGE_ROWS);
    let view = TimingView {
        critical_path: window("critical_path")?.paginate(&timeline.critical_path.steps),
        critical_path_estimated: timeline.critical_path.is_estimated,
        phases: window("phases")?.paginate(&timeline.phases),
        workers: window("workers")?.paginate(&timeline.workers),
        mnemonics: window("mnemonics")?.paginate(&timeline.mnemonics),
        notes: &timeline.notes,
        headlines,
    };
    frame::respond(&request, &build, Tab::Timing, &view, |page| {
        let page = if timeline.bar_count > 0 { page.asset(SCRIPT) } else { page };
        page.headlines(headline::draw(&request, &view.headlines)).body(html! { section {
            @if timeline.bar_count > 0 {
                (chart(&build, &timeline))
            } @else if build.summary.action_count() > 0 {
                (empty("No action has run", "The timeline shows actions that run. Cache hits take no slot."))
            } @else {
                (frame::no_actions(&request, &build))
            }
            @for note in view.notes { p.muted { (note) } }
        } })
        .body(tables(&request, &build, &view))
    })
}

/// The data of the chart.
pub(super) async fn chart_data(request: PageRequest, build: Invocation) -> PageResult {
    if request.wants_json {
        return request.redirect(&build.url("timing"));
    }
    let unfinished = progress::read(&request.site, &build).await;
    let gzip = timeline_loader::load(&request.site, &request.visitor, &build, &unfinished.actions)
        .await?
        .chart_gzip
        .clone();
    let accepted = request.headers.get(ACCEPT_ENCODING).and_then(|value| value.to_str().ok());
    if accepted.is_some_and(|encodings| encodings.contains("gzip")) {
        return Ok(([(CONTENT_ENCODING, "gzip")], gzip).into_response());
    }
    blocking(move || {
        let mut plain = Vec::new();
        flate2::read::GzDecoder::new(&*gzip).read_to_end(&mut plain).map_err(Error::unavailable)?;
        Ok(plain.into_response())
    })
    .await?
}

fn chart(build: &Invocation, timeline: &Timeline) -> Html {
    // The script loads the data again when this address changes.
    let end_us = timeline
        .critical_path
        .steps
        .last()
        .map(|step| step.start_us.saturating_add_unsigned(step.duration_us));
    let columns =
        build.url("timeline").with("bars", timeline.bar_count).with("end", end_us.unwrap_or(0));
    html! {
        div #timeline .needs-script data-columns=(columns)
            data-actions=(build.url("actions")) data-canvas=(CANVAS_SCRIPT.url()) {
            div.toolbar data-static {
                div.filters {
                    label { span { "Highlight" } input name="highlight" spellcheck="false"; }
                    label { span { "Longer than" } select name="longer" {
                        option value="0" { "Any" }
                        @for ms in [10, 100, 1000, 10_000, 60_000] { option value=(ms) { (format::millis(ms)) } }
                    } }
                }
                div.row {
                    button type="button" data-key="c" aria-pressed="false" { "Thin rows" }
                    button type="button" data-key="-" aria-label="Zoom out" { "−" }
                    button type="button" data-key="+" aria-label="Zoom in" { "+" }
                    button type="button" data-key="0" { "Fit" }
                }
            }
            div.chart-frame data-static {
                div.viewport tabindex="0" role="application" aria-label="Timeline" aria-describedby="timeline-keys" {
                    div { canvas {} }
                }
                div.readout role="status" { "Loading the timeline…" }
            }
            ul.legend { @for entry in &timeline.legend { li class={ "kind-" (entry.colour) } {
                @if entry.is_mnemonic && timeline.mnemonics.iter().any(|totals| totals.name == entry.name) {
                    (quiet_link(&build.url("actions").with("mnemonic", &entry.name), &entry.name))
                } @else {
                    (entry.name)
                }
            } } }
        }
        div.toolbar.small.muted {
            span #timeline-keys .needs-script.wide {
                "Drag or ← → to pan · Ctrl+wheel or + − to zoom · N, P, J, K to select · F to frame · Enter to open"
            }
            a href=(build.url("actions").with("sort", "start")) { "The timeline as a table" }
        }
    }
}

fn tables(request: &PageRequest, build: &Invocation, view: &TimingView<'_>) -> Html {
    let totals = &build.summary.actions;
    let stages = [
        ("Queue", totals.queue_us),
        ("Fetch", totals.fetch_us),
        ("Run", totals.exec_us),
        ("Upload", totals.upload_us),
    ];
    let sorted =
        ["queue", "fetch", "run", "upload"].map(|order| build.url("actions").with("sort", order));
    let source = if view.critical_path_estimated {
        "Estimated from the order of requests"
    } else {
        "From Bazel's profile"
    };
    let url = &request.url;
    html! {
        @if totals.exec_us > 0 {
            (section_with("Time in actions", "Summed over all finished actions", linked_stacked_bar(&stages, &sorted, format::micros)))
        }
        (view.critical_path.section(url, "Critical path", source, |steps| path_table(request, build, steps)))
        div.columns {
            (view.phases.section(url, "Phases", "", |phases| phase_table(build, phases)))
            (view.mnemonics.section(url, "Kinds of action", "", |rows| mnemonic_table(build, rows)))
        }
        (view.workers.section(url, "Workers", "", |workers| worker_table(build, workers)))
    }
}

fn share(part_us: u64, whole_us: u64) -> Html {
    html! { (format::micros(part_us)) (meter(part_us, whole_us)) }
}

/// The number and the run time of the actions at `url`.
fn totals_cells(build: &Invocation, totals: &ExecutionTotals, url: &Url) -> [Html; 2] {
    let time = quiet_link(&url.with("sort", "run"), format::micros(totals.exec_us));
    [
        quiet_link(url, format::count(totals.actions)),
        html! { (time) (meter(totals.exec_us, build.summary.actions.exec_us)) },
    ]
}

fn path_table(request: &PageRequest, build: &Invocation, steps: &[&TimelineStep]) -> Table {
    let [start, queue, run] = ["Start", "Queue", "Run"].map(Column::number);
    let result = Column::text("Result");
    let mut table = Table::new(
        "Critical path",
        [Column::main("Step"), result, start, queue, run, Column::number("Duration")],
    );
    for step in steps {
        let action = step.action.as_ref();
        table.row(&[
            &match action {
                Some(action) => request.link(&labels::action_url(build.id(), action), &step.name),
                None => html! { (step.name) },
            },
            &action.map_or("", |action| labels::action(action).text),
            &format::micros(step.start_us),
            &or_dash(action.map_or(0, |action| action.queue_us), format::micros),
            &or_dash(action.map_or(0, |action| action.exec_us), format::micros),
            &share(step.duration_us, build.summary.duration_ms.saturating_mul(1000)),
        ]);
    }
    table
}

fn phase_table(build: &Invocation, phases: &[&TimelineStep]) -> Table {
    let mut table = Table::new("Phases", [Column::main("Phase"), Column::number("Duration")]);
    for phase in phases {
        table.row(&[
            &phase.name,
            &share(phase.duration_us, build.summary.duration_ms.saturating_mul(1000)),
        ]);
    }
    table
}

fn mnemonic_table(build: &Invocation, mnemonics: &[&ExecutionTotals]) -> Table {
    let columns = [Column::main("Kind"), Column::number("Actions"), Column::number("Run time")];
    let mut table = Table::new("Kinds of action", columns);
    for totals in mnemonics {
        let url = build.url("actions").with("mnemonic", &totals.name).with("outcome", "miss");
        let [count, time] = totals_cells(build, totals, &url);
        table.row(&[&html! { a href=(url) { (totals.name) } }, &count, &time]);
    }
    table
}

fn worker_table(build: &Invocation, workers: &[&WorkerTotals]) -> Table {
    let slots = Column::number("Slots used");
    let mut table = Table::new(
        "Workers",
        [Column::main("Worker"), slots, Column::number("Actions"), Column::number("Run time")],
    );
    for WorkerTotals { totals, slots } in workers {
        let url = build.url("actions").with("worker", &totals.name).with("outcome", "executed");
        let [count, time] = totals_cells(build, totals, &url);
        table.row(&[&html! { a href=(url) { (totals.name) } }, slots, &count, &time]);
    }
    table
}
