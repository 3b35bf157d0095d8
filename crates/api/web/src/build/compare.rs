//! `/i/ID/vs/OTHER`: draws two builds side by side, with their figures, settings, results, lost
//! cache hits and slowdowns. `differences` computes the lists.

use bbb_html::{Column, Nav, Page, Table, Tone, format, section};
use bbb_misses::{ComparedWith, MissGroup};
use bbb_timeline::Action;
use maud::{Html, ToHtml, html};
use serde::Serialize;

use super::differences::{self, ActionPair, Difference};
use super::invocation::Invocation;
use super::labels::{self, StatusLabel, or_dash};
use super::paging::{PageWindow, Paged};
use super::why_ran::{self, ExplainedActions};
use super::{cache, details, frame};
use crate::addressed_blob::digest_text;
use crate::error::Result;
use crate::headline::{self, Headline, Sentence};
use crate::memo::blocking;
use crate::request::{PageRequest, PageResult};
use crate::urls;

const PAGE_ROWS: usize = 15;

#[derive(Serialize)]
struct ComparisonView<'a> {
    #[serde(rename = "conclusions")]
    headlines: Vec<Headline>,
    before: &'a Invocation,
    after: &'a Invocation,
    settings: Paged<Difference<String>>,
    /// Those of `results` that fail in the second build, and did not in the first.
    newly_failing: Paged<Difference<StatusLabel>>,
    results: Paged<Difference<StatusLabel>>,
    #[serde(skip)]
    other_results: Paged<Difference<StatusLabel>>,
    lost_hits: Paged<ActionPair<'a>>,
    ran_again: Paged<ActionPair<'a>>,
    added: Paged<&'a Action>,
    slower_actions: Paged<ActionPair<'a>>,
    slower_tests: Paged<Difference<u64>>,
}

pub(super) async fn page(request: PageRequest) -> PageResult {
    let (before, after) = tokio::try_join!(load(&request, "id"), load(&request, "other"))?;
    let before_actions = before.actions(&request.site).await?;
    let max_wait = why_ran::max_wait(&request, &after);
    let (explained, changes) = tokio::join!(
        ExplainedActions::load(&request.site, &after, max_wait),
        after.changes_since(&before, &request.site, max_wait),
    );
    let after_actions = explained?.actions;
    blocking(move || {
        let window = |name| PageWindow::named(&request, name, PAGE_ROWS);
        let actions = differences::actions(&before_actions, &after_actions);
        let results = differences::results(&before, &after);
        let (newly_failing, other_results): (Vec<_>, Vec<_>) =
            results.iter().cloned().partition(Difference::is_new_failure);
        // The page that compares a group's first action with its counterpart in the first build.
        let diff_url = |group: Option<&MissGroup>| {
            let (ts, digest) = &group?.first;
            let earlier = &changes.as_ref()?.get(*ts, digest)?.previous;
            Some(why_ran::first_diff_url(&after, &after_actions, group?)?.with("against", earlier))
        };
        let mut headlines: Vec<_> = new_failures(&newly_failing, &after).into_iter().collect();
        headlines.extend(duration(&before, &after));
        headlines.extend(why_ran::cause_headlines(
            &request,
            changes.as_deref(),
            ComparedWith::ChosenBuild,
            diff_url,
        ));
        let view = ComparisonView {
            headlines,
            before: &before,
            after: &after,
            settings: window("settings")?.paginate(differences::settings(&before, &after)),
            newly_failing: window("newly_failing")?.paginate(newly_failing),
            results: window("results")?.paginate(results),
            other_results: window("results")?.paginate(other_results),
            lost_hits: window("lost_hits")?.paginate(actions.lost_hits),
            ran_again: window("ran_again")?.paginate(actions.ran_again),
            added: window("added")?.paginate(actions.added),
            slower_actions: window("slower_actions")?.paginate(actions.slower),
            slower_tests: window("slower_tests")?
                .paginate(differences::slower_tests(&before.events, &after.events)),
        };
        request.respond(&view, |view| draw(&request, view))
    })
    .await?
}

async fn load(request: &PageRequest, placeholder: &str) -> Result<Invocation> {
    let id = request.param(placeholder);
    Invocation::load_visible(request, id).await?.ok_or_else(|| frame::unknown(id))
}

/// Names the first of the targets that are newly failing.
fn new_failures(broken: &[Difference<StatusLabel>], after: &Invocation) -> Option<Headline> {
    let (first, others) = broken.split_first()?;
    let (subject, fail) = match others.len() as u64 {
        0 => (String::new(), "fails"),
        others => (format!(" and {}", format::plural(others, "other target")), "fail"),
    };
    let has_passed =
        |it: &Difference<StatusLabel>| it.before.is_some_and(|it| it.tone == Tone::Good);
    let text = Sentence::default().name(&first.name).words(if broken.iter().all(has_passed) {
        format!("{subject} passed in the first build and {fail} in the second.")
    } else if broken.iter().all(|it| it.before.is_none()) {
        let them = if others.is_empty() { "it" } else { "them" };
        format!("{subject} {fail} in the second build. The first build did not include {them}.")
    } else {
        format!("{subject} {fail} in the second build, and passed or had no result in the first.")
    });
    Some(Headline {
        kind: "new_failures",
        tone: Tone::Bad,
        text,
        url: Some(urls::build(after.id())),
    })
}

/// Compares the durations of two builds that have ended.
fn duration(before: &Invocation, after: &Invocation) -> Option<Headline> {
    if before.is_running() || after.is_running() {
        return None;
    }
    let [first, second] = [before, after].map(|build| build.summary.duration_ms);
    let text = if first.abs_diff(second) <= first.max(second) / 10 {
        format!("Both builds took about {}.", format::millis(second))
    } else {
        format!(
            "The second build took {}, the first {}.",
            format::millis(second),
            format::millis(first)
        )
    };
    let url = Some(after.url("timing"));
    Some(Headline { kind: "duration", tone: Tone::Info, text: Sentence::new(text), url })
}

fn draw(request: &PageRequest, view: &ComparisonView<'_>) -> Page {
    let ComparisonView { before, after, .. } = view;
    let misses = |pairs: &[ActionPair<'_>]| miss_table(request, after.id(), pairs);
    let remark = if !before.has_events() || !after.has_events() {
        Some(
            "Options, environment and results are not compared, because that needs the events of both builds.",
        )
    } else {
        (view.settings.total == 0).then_some("Both builds have the same commit, options and environment, as far as these are stored.")
    };
    Page::new(Nav::Builds, "Compare builds")
        .crumb("Builds", &urls::build_list())
        .action(html! { a.button href=(urls::compare(after.id(), before.id())) { "Swap" } })
        .headlines(headline::draw(request, &view.headlines))
        .body(html! { div.columns { (card("Before", before)) (card("After", after)) } })
        .body(html! { div.comparison {
            (paged_section(request, "Newly failing", &view.newly_failing, |rows| change_table("Target", rows, StatusLabel::to_html)))
            (figures(before, after))
            (paged_section(request, if view.newly_failing.total > 0 { "Other results that differ" } else { "Results that differ" }, &view.other_results, |rows| change_table("Target", rows, StatusLabel::to_html)))
            @if let Some(remark) = remark { (section("Settings", html! { p.muted { (remark) } })) }
            (paged_section(request, "Settings that differ", &view.settings, |rows| change_table("Setting", rows, |text| details::value(text))))
            (paged_section(request, "Cached before, not cached now", &view.lost_hits, misses))
            (paged_section(request, "Slower actions", &view.slower_actions, |pairs| slower_table(request, after.id(), pairs)))
            (paged_section(request, "Slower tests", &view.slower_tests, |rows| change_table("Test", rows, |&ms| format::millis(ms).to_html())))
            (paged_section(request, "Not cached in either build", &view.ran_again, misses))
            (paged_section(request, "Not requested before, not cached now", &view.added, |rows| cache::miss_table(request, after.id(), rows)))
        } })
        .asset(frame::CSS)
        .live(before.live || after.live || why_ran::is_pending(&view.headlines))
}

fn card(role: &str, build: &Invocation) -> Html {
    let summary = &build.summary;
    html! { div.card { div {
        span.sub { (role) " · " (format::short(build.id())) }
        h2 { a.quiet href=(urls::build(build.id())) { (summary.title()) } }
        ul.meta {
            li { (labels::build(summary.status)) }
            li { (format::time(summary.start_ms)) }
            li { (labels::joined(&[&summary.origin.user, &summary.origin.branch, format::short(&summary.origin.commit)])) }
        }
        @for warning in &build.warnings { p.toned.warn { (warning) } }
    } } }
}

/// A [`Paged::section`] with the length of the list beside its title.
fn paged_section<T>(
    request: &PageRequest,
    title: &str,
    rows: &Paged<T>,
    table: impl Fn(&[T]) -> Table,
) -> Html {
    rows.section(&request.url, title, &format::count(rows.total as u64), table)
}

fn figures(before: &Invocation, after: &Invocation) -> Table {
    let mut table = number_table("Figure");
    let mut row = |name: &str, show: fn(u64) -> String, value: fn(&Invocation) -> u64| {
        let [before, after] = [before, after].map(value);
        if before > 0 || after > 0 {
            table.row(&[&name, &show(before), &show(after), &difference(before, after, show)]);
        }
    };
    row("Duration", format::millis, |build| build.summary.duration_ms);
    row("Action cache hits", format::count, |build| build.summary.actions.hits);
    row("Action cache misses", format::count, |build| build.summary.actions.misses());
    row("Queue time of actions", format::micros, |build| build.summary.actions.queue_us);
    row("Fetch time of actions", format::micros, |build| build.summary.actions.fetch_us);
    row("Run time of actions", format::micros, |build| build.summary.actions.exec_us);
    row("Upload time of actions", format::micros, |build| build.summary.actions.upload_us);
    table
}

fn number_table(subject: &str) -> Table {
    let change = Column::number("Change");
    Table::new(
        subject,
        [Column::main(subject), Column::number("Before"), Column::number("After"), change],
    )
}

fn difference(before: u64, after: u64, show: fn(u64) -> String) -> Html {
    html! {
        @if after > before { "+" } @else if after < before { "−" }
        (or_dash(after.abs_diff(before), show))
    }
}

fn change_table<T>(subject: &str, changes: &[Difference<T>], show: fn(&T) -> Html) -> Table {
    let mut table = Table::new(
        subject,
        [Column::main(subject), Column::prose("Before"), Column::prose("After")],
    );
    let cell = |value: &Option<T>| value.as_ref().map_or(html! { span.muted { "absent" } }, show);
    for change in changes {
        let is_variable = matches!(change.kind, "environment" | "metadata" | "workspace_status");
        table.row(&[
            &html! { (change.name) @if is_variable { span.muted { " · " (change.kind.replace('_', " ")) } } },
            &cell(&change.before),
            &cell(&change.after),
        ]);
    }
    table
}

fn miss_table(request: &PageRequest, build: &str, pairs: &[ActionPair<'_>]) -> Table {
    let columns = [Column::main("Action"), Column::text("Why"), Column::number("Run time")];
    let mut table = Table::new("Misses", columns);
    for ActionPair { before, after } in pairs {
        // The recorded reason refers to the latest similar action, which can be a third build's. So
        // an extra link compares exactly these two actions.
        let against = labels::why_url(build, after).with("against", digest_text(&before.digest));
        let differs = after.outcome.ran() && before.digest != after.digest;
        table.row(&[
            &labels::action_cell(request, build, after),
            &html! {
                (labels::why_cell(request, build, after))
                @if differs { span.sub { a href=(against) { "Compare both actions" } } }
            },
            &or_dash(after.exec_us, format::micros),
        ]);
    }
    table
}

fn slower_table(request: &PageRequest, build: &str, pairs: &[ActionPair<'_>]) -> Table {
    let mut table = number_table("Action");
    for ActionPair { before, after } in pairs {
        table.row(&[
            &labels::action_cell(request, build, after),
            &format::micros(before.exec_us),
            &format::micros(after.exec_us),
            &difference(before.exec_us, after.exec_us, format::micros),
        ]);
    }
    table
}
