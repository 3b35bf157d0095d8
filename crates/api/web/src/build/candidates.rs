//! `/i/ID/vs`: lists earlier builds of the same repository, from which the visitor picks one to
//! compare this build with.

use bbb_html::{Column, Nav, Page, Table, empty, format, section};
use bbb_row_index::BuildFilter;
use bbb_rows::Timestamp;
use bbb_timeline::BuildSummary;
use maud::html;
use serde::Serialize;

use super::invocation::Invocation;
use super::labels;
use crate::request::{PageRequest, PageResult};
use crate::urls;

/// How many earlier builds are examined, and how many of them are offered.
const MAX_EXAMINED_BUILDS: usize = 200;
const MAX_OFFERED_BUILDS: usize = 20;

#[derive(Serialize)]
struct CandidatesView<'a> {
    build: &'a Invocation,
    /// Earlier builds of the repository; those of the same command and targets first.
    candidates: Vec<BuildSummary>,
}

pub(super) async fn page(request: PageRequest, build: Invocation) -> PageResult {
    if let Some(other) =
        request.url.get("with").map(bbb_rows::build_id_in).filter(|id| !id.is_empty())
    {
        return request.redirect(&urls::compare(other, build.id()));
    }
    let this = &build.summary;
    let filter = BuildFilter {
        repo: Some(this.origin.repo.clone()).filter(|repo| !repo.is_empty()),
        until: Some(Timestamp(this.start_ms.saturating_mul(1000))),
        without_calls: true,
        ..BuildFilter::default()
    };
    let mut earlier = request.site.index.builds(&filter, None, MAX_EXAMINED_BUILDS).await?.builds;
    earlier.retain(|other| !other.row.may_be_another_project(build.events.workspace_folder()));
    let mut candidates: Vec<_> = earlier.into_iter().map(BuildSummary::of_index).collect();
    candidates.retain(|other| other.id != this.id);
    candidates.sort_by_key(|other| {
        (other.tool != this.tool, other.pattern != this.pattern, other.command != this.command)
    });
    candidates.truncate(MAX_OFFERED_BUILDS);
    request.respond(&CandidatesView { build: &build, candidates }, draw)
}

fn draw(view: &CandidatesView<'_>) -> Page {
    let build = view.build;
    let columns = [
        Column::main("Build"),
        Column::number("Cache hits"),
        Column::number("Duration"),
        Column::number("Started"),
    ];
    let mut table = Table::new("Earlier builds", columns);
    for other in &view.candidates {
        table.row(&[
            &labels::build_cell(other, &urls::compare(&other.id, build.id())),
            &other.hit_rate(),
            &format::millis(other.duration_ms),
            &format::ago(other.start_ms),
        ]);
    }
    let none =
        empty("No earlier build of this repository", "Paste the link of any other build above.");
    Page::new(Nav::Builds, "Compare with another build")
        .crumb("Builds", &urls::build_list())
        .crumb(&build.summary.title(), &urls::build(build.id()))
        .body(html! { form.filters action=(build.url("vs")) {
            label { span { "Id or link of a build" } input name="with" required spellcheck="false"; }
            button { "Compare" }
        } })
        .body(section("Earlier builds, most similar first", table.or(none)))
}
