//! A build's Details tab: its options, metadata and environment, and Bazel's own metrics. All come
//! from build events.

use std::collections::BTreeMap;

use bbb_build_events::{BuildOption, Metrics, REDACTED};
use bbb_html::{KeyValues, format, section, section_with};
use maud::{Html, html};
use serde::Serialize;

use super::frame::{self, Tab};
use super::invocation::Invocation;
use crate::request::{PageRequest, PageResult};

/// A longer value is cut in HTML.
const MAX_VALUE_CHARS: usize = 1000;

#[derive(Serialize)]
struct DetailsView<'a> {
    workspace: &'a str,
    options: &'a [BuildOption],
    metadata: Vec<Setting<'a>>,
    workspace_status: Vec<Setting<'a>>,
    environment: Vec<Setting<'a>>,
    metrics: &'a Option<Metrics>,
}

#[derive(Serialize)]
struct Setting<'a> {
    name: &'a str,
    value: &'a str,
}

pub(super) async fn page(request: PageRequest, build: Invocation) -> PageResult {
    let events = &build.events;
    let view = DetailsView {
        workspace: &events.workspace,
        options: &events.options,
        metadata: settings(&events.metadata),
        workspace_status: settings(&events.workspace_status),
        environment: settings(&events.environment),
        metrics: &events.metrics,
    };
    frame::respond(&request, &build, Tab::Details, &view, |page| {
        page.body(if build.has_events() {
            draw(&view)
        } else {
            frame::no_rows(&request, &build, "details", "")
        })
    })
}

fn settings(map: &BTreeMap<String, String>) -> Vec<Setting<'_>> {
    map.iter().map(|(name, value)| Setting { name, value }).collect()
}

/// The value of an option or variable. A redacted one is greyed out.
pub(super) fn value(text: &str) -> Html {
    html! { code.muted[text.starts_with(REDACTED)] { (format::clip(text, MAX_VALUE_CHARS)) } }
}

fn draw(view: &DetailsView<'_>) -> Html {
    let options = |startup| {
        let chosen = view.options.iter().filter(|option| option.startup == startup);
        chosen
            .map(|option| Setting { name: &option.name, value: &option.value })
            .collect::<Vec<_>>()
    };
    let list = |title, note: &str, prefix: &str, settings: &[Setting<'_>]| {
        let rows = settings.iter().fold(KeyValues::new(), |rows, setting| {
            rows.row(html! { code { (prefix) (setting.name) } }, value(setting.value))
        });
        html! { @if !settings.is_empty() { (section_with(title, note, rows)) } }
    };
    html! { div.settings {
        (section("Bazel", figures(view)))
        (list("Options", "With rc files and --config expanded", "--", &options(false)))
        (list("Startup options", "", "--", &options(true)))
        (list("Build metadata", "", "", &view.metadata))
        (list("Workspace status", "", "", &view.workspace_status))
        (list("Environment", "Start nodes with --keep_env=NAME to store a value", "", &view.environment))
    } }
}

fn figures(view: &DetailsView<'_>) -> KeyValues {
    let rows = KeyValues::new().row("Workspace", view.workspace);
    let Some(metrics) = view.metrics else { return rows };
    let known = |value: u64| (value > 0).then_some(value);
    let runners = metrics
        .runners
        .iter()
        .map(|runner| format!("{} {}", format::count(runner.count), runner.name));
    rows.optional("Packages loaded", known(metrics.packages_loaded).map(format::count))
        .optional("Targets configured", known(metrics.targets_configured).map(format::count))
        .optional("Actions created", known(metrics.actions_created).map(format::count))
        .optional("Actions executed", known(metrics.actions_executed).map(format::count))
        .row("Processes", runners.collect::<Vec<_>>().join(", "))
        .optional("CPU time", known(metrics.cpu_ms).map(format::millis))
        .optional("Peak heap", known(metrics.peak_heap_bytes).map(format::bytes))
}
