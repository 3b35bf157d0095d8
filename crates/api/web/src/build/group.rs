//! `/g/GROUP`: the builds of one CI job on a common time axis. Builds form a group if they report
//! the same `BUILD_URL`.

use bbb_html::{Column, Figures, Nav, Page, Table, format, paging};
use bbb_row_index::BuildFilter;
use bbb_timeline::BuildSummary;
use maud::html;
use serde::Serialize;

use super::{frame, labels};
use crate::error::Error;
use crate::request::{PageRequest, PageResult};
use crate::{live, urls};

const PAGE_BUILDS: usize = 100;

#[derive(Serialize)]
struct BuildGroupView<'a> {
    group: &'a str,
    start_ms: i64,
    duration_ms: u64,
    /// In order of their start.
    builds: Vec<BuildSummary>,
    /// The `cursor` of the earlier builds.
    next: Option<String>,
}

pub(super) async fn page(request: PageRequest) -> PageResult {
    let group = request.param("group").trim();
    let filter = BuildFilter { group: Some(group.to_owned()), ..BuildFilter::default() };
    let found = request.site.index.builds(&filter, request.url.get("cursor"), PAGE_BUILDS).await?;
    let mut builds: Vec<_> = found.builds.into_iter().rev().map(BuildSummary::of_index).collect();
    live::mark_queued(&request.site, &mut builds).await;
    let Some(start_ms) = builds.first().map(|build| build.start_ms).filter(|_| !group.is_empty())
    else {
        let hint = "Builds form a group when they have the same --build_metadata=BUILD_URL=….";
        return Err(Error::not_found("No builds in this group", hint));
    };
    let duration_ms =
        builds.iter().map(BuildSummary::end_ms).fold(start_ms, i64::max).abs_diff(start_ms);
    let view = BuildGroupView { group, start_ms, duration_ms, builds, next: found.next };
    request.respond(&view, |view| draw(&request, view))
}

fn draw(request: &PageRequest, view: &BuildGroupView<'_>) -> Page {
    let sum = |value: fn(&BuildSummary) -> u64| {
        view.builds.iter().map(value).fold(0, u64::saturating_add)
    };
    let worst = view.builds.iter().map(labels::summary).min_by_key(|label| label.urgency());
    let actions = sum(BuildSummary::action_count);
    let figures = Figures::new()
        .figure("Builds", view.builds.len(), "")
        .figure("First start to last end", format::millis(view.duration_ms), "")
        .figure("Sum of durations", format::millis(sum(|build| build.duration_ms)), "")
        .figure("Remote actions", format::count(actions), "")
        .figure("Action cache hits", format::percent(sum(|build| build.actions.hits), actions), "");
    let earlier = view.next.as_ref().map(|cursor| request.url.with("cursor", cursor));
    Page::new(Nav::Builds, "Group of builds")
        .crumb("Builds", &urls::build_list())
        .meta(html! { @if let Some(label) = worst { (label) } })
        .meta(format::time(view.start_ms))
        .meta(view.group)
        .body(figures)
        .body(table(view))
        .body(paging("The figures cover this page only", None, earlier))
        .asset(frame::CSS)
        .live(view.builds.iter().any(|build| build.status == bbb_rows::BuildStatus::Running))
}

fn table(view: &BuildGroupView<'_>) -> Table {
    let columns = [
        Column::main("Build"),
        Column::text("When"),
        Column::number("Start"),
        Column::number("Cache hits"),
        Column::number("Duration"),
    ];
    // The axis takes 99%, which leaves room for a last bar of the least width, 1%.
    let percent = |ms: u64| ms as f64 * 99.0 / view.duration_ms.max(1) as f64;
    let mut table = Table::new("Builds", columns);
    for build in &view.builds {
        let offset_ms = build.start_ms.abs_diff(view.start_ms);
        table.row(&[
            &labels::build_cell(build, &urls::build(&build.id)),
            &html! { svg.interval.(labels::summary(build).tone.class()) aria-hidden="true" {
                rect x=(format!("{:.1}%", percent(offset_ms))) height="100%" rx="2"
                    width=(format!("{:.1}%", percent(build.duration_ms).max(1.0))) {}
            } },
            &format::millis(offset_ms),
            &build.hit_rate(),
            &format::millis(build.duration_ms),
        ]);
    }
    table
}
