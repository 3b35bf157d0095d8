//! A slowdown and its causes in words.

use bbb_facts::MissReason;
use bbb_html::format::{self, count, micros, plural};
use bbb_html::{Tone, Url};
use bbb_trends::slowdown::{Cause, CauseKind, Change, Unit};
use maud::{Markup, html};

use super::layout::{clipped, pool_name};
use crate::{parts, urls};

pub(super) fn banner(change: &Change) -> Markup {
    let [before, after] = change.p50_us.map(micros);
    let detail = html! {
        div.stack {
            @if change.builds.contains(&0) {
                p { "That day or the week before it has no builds to compare." }
            } @else {
                p {
                    "The median went from " (before) " (" (plural(change.builds[0], "build")) ") to "
                    (after) " (" (plural(change.builds[1], "build")) ")."
                    @if change.slower && change.causes.is_empty() { " No single cause stands out." }
                }
            }
            @for (rank, cause) in change.causes.iter().enumerate() {
                @let (words, name, url) = describe(cause);
                p {
                    @if rank == 0 { b { "Most likely: " } } @else { "Also: " }
                    (words)
                    @if let Some(url) = url { a href=(url) { (name) } } @else if !name.is_empty() { code { (name) } }
                    span.sub { (evidence(cause)) }
                }
            }
        }
    };
    bbb_html::banner(if change.slower { Tone::Warn } else { Tone::Info }, &title(change), detail)
}

/// The change and its most likely cause as plain text.
pub(super) fn sentence(change: &Change) -> String {
    match change.causes.first().map(describe) {
        Some((words, name, _)) => format!("{}. Most likely: {words}{name}", title(change)),
        None => title(change),
    }
}

fn title(change: &Change) -> String {
    let verdict = if change.slower { "Builds became slower" } else { "No clear slowdown" };
    format!("{verdict} on {}", change.day.with_weekday())
}

/// Words, the name that follows them, and the page about that name.
fn describe(cause: &Cause) -> (&'static str, String, Option<Url>) {
    let name = cause.name.as_str();
    let pool = pool_name(name);
    let capacity = Some(Url::new("/capacity").with("pool", pool));
    let (words, name, url) = match cause.kind {
        CauseKind::Node => ("the slow worker ", name, Some(urls::node(name))),
        CauseKind::Slots => ("fewer slots in the pool ", pool, capacity),
        CauseKind::ToolVersion => ("the client version ", name, None),
        CauseKind::FlagAdded => ("the new flag ", name, None),
        CauseKind::FlagRemoved => ("the removal of the flag ", name, None),
        CauseKind::Target => ("the target ", name, Some(Url::new("/cost").with("target", name))),
        CauseKind::CacheMisses => (
            "more cache misses with the cause ",
            parts::miss_label(MissReason::parse(name)),
            Some(Url::new("/cache")),
        ),
        CauseKind::Queue => ("a longer queue for the pool ", pool, capacity),
        CauseKind::Fetching => ("workers take longer to fetch inputs", "", None),
        CauseKind::Uploading => ("workers take longer to store outputs", "", None),
        CauseKind::Commit => {
            ("the commit ", format::short(name), Some(urls::history().with("commit", name)))
        }
        CauseKind::Analysis => ("loading and analysis take longer", "", None),
        CauseKind::Running => ("more time goes into running actions", "", None),
        CauseKind::Client => ("more time passes outside of the cluster", "", None),
        CauseKind::Workload => ("more builds of ", name, None),
    };
    (words, clipped(name), url)
}

fn evidence(cause: &Cause) -> String {
    let [before, after] = cause.values.map(|value| match cause.unit {
        Unit::Us => micros(value),
        Unit::Count => count(value),
        Unit::Percent => format!("{value}%"),
    });
    format!("{}: {before} → {after}", cause.measure)
}
