//! Describes a slowdown of builds and its causes, as a sentence and as a table, for `/trends` and
//! `/summary`.
//!
//! `bbb_trends::slowdown` finds each [`TimeChange`], whose arrays are indexed by `BEFORE` and
//! `AFTER`. `like_for_like` means that builds of the same kind became slower; otherwise the mix of
//! builds changed.

use bbb_html::format::{self, count, micros};
use bbb_html::{Column, Table, Tone, Url, section};
use bbb_rows::MissReason;
use bbb_trends::Day;
use bbb_trends::slowdown::{Cause, CauseKind, ChangeShape, TimeChange, Unit};
use maud::{Html, html};

use super::cells::pool_name;
use super::links::{self, number_link, secondary_number_link};
use super::response::with_name;
use crate::headline::{Headline, Sentence};
use crate::{listings, urls};

/// The most causes that a sentence names.
const MAX_NAMED: usize = 2;
const BEFORE: usize = 0;
const AFTER: usize = 1;

/// The case of a phrase's first letter.
#[derive(Clone, Copy, PartialEq)]
enum Initial {
    Upper,
    Lower,
}

/// `last_day` ends the period. `is_first` marks a report's first change: of the slowdowns that
/// ended, only that one has its causes named in the sentence.
pub(super) fn headline(change: &TimeChange, last_day: Day, is_first: bool) -> Headline {
    let (kind, tone) = match change {
        TimeChange { slower: false, .. } => ("no_slowdown", Tone::Info),
        TimeChange { shape: ChangeShape::Day, .. } => ("slow_day", Tone::Warn),
        TimeChange { ended: Some(_), .. } => ("past_slowdown", Tone::Info),
        TimeChange { like_for_like: false, .. } => ("changed_mix", Tone::Info),
        _ => ("slowdown", Tone::Warn),
    };
    let mut text = Sentence::new(what_happened(change, last_day));
    if change.slower && (is_first || change.ended.is_none()) {
        text = with_causes(text, change);
    }
    Headline::new(kind, tone, text.words("."))
}

/// The measurements on both sides of a change. `builds` is the list of the selected builds.
pub(super) fn evidence(change: &TimeChange, builds: &Url) -> Html {
    let title = match change.shape {
        ChangeShape::Step if is_on_one_day(change) => {
            format!("What changed around {}", change.day.short())
        }
        ChangeShape::Step | ChangeShape::Gradual => "What changed".to_owned(),
        ChangeShape::Day => format!("{} beside the week before", change.day.short()),
    };
    let sides =
        change.days.map(|[from, to]| builds.with("finished_from", from).with("finished_to", to));
    let days = change.days.map(|[from, to]| {
        if from == to { from.short() } else { format!("{} to {}", from.short(), to.short()) }
    });
    let mut table = Table::new(
        &title,
        [Column::prose("Measurement"), Column::number("Usual"), Column::number("Changed")],
    );
    let compared = html! {
        "Median build"
        span.sub {
            a href=(sides[BEFORE]) { (format::plural(change.builds[BEFORE], "build")) } " of " (days[BEFORE]) ", and "
            a href=(sides[AFTER]) { (count(change.builds[AFTER])) } " of " (days[AFTER])
        }
    };
    let [before, after] = [BEFORE, AFTER]
        .map(|side| secondary_number_link(&sides[side], micros(change.p50_us[side])));
    table.row(&[&compared, &before, &after]);
    for cause in &change.causes {
        let page = cause_url(cause, change);
        let name = describe(Sentence::default(), cause, Initial::Upper);
        let what = html! {
            @if let Some(url) = &page { a href=(url) { (name) } } @else { (name) }
            span.sub { (cause.measure) }
        };
        let [before, after] = [BEFORE, AFTER]
            .map(|side| number_link(page.as_ref().unwrap_or(&sides[side]), value(cause, side)));
        table.row(&[&what, &before, &after]);
    }
    html! { @if !change.builds.contains(&0) { (section(&title, table)) } }
}

fn what_happened(change: &TimeChange, last_day: Day) -> String {
    let day = change.day.with_weekday();
    let slower = format!("{}% slower", count(change.percent));
    let [became, were] = if change.like_for_like {
        ["Builds became", "Builds were"]
    } else {
        ["The typical build became", "The typical build was"]
    };
    let recovered = change.ended.map(|day| format!(", and recovered around {}", day.short()));
    let recovered = recovered.unwrap_or_default();
    match (change.shape, change.ended) {
        (ChangeShape::Day, _) if change.builds[AFTER] == 0 => format!("No builds ended on {day}"),
        (ChangeShape::Day, _) if change.builds[BEFORE] == 0 => {
            format!("The week before {day} has no builds to compare with")
        }
        (ChangeShape::Day, _) if !change.slower => {
            format!("Builds were not clearly slower on {day} than in the week before")
        }
        (ChangeShape::Day, _) => format!("{were} {slower} on {day} than in the week before"),
        (ChangeShape::Gradual, _) => {
            let [from, to] = [change.day, change.days[AFTER][1]].map(Day::short);
            format!("{became} {slower} between {from} and {to}{recovered}")
        }
        (ChangeShape::Step, _) if !is_on_one_day(change) => {
            let [from, to] = change.possible_days.map(Day::short);
            format!("{became} {slower} around {from} to {to}{recovered}")
        }
        (ChangeShape::Step, Some(ended)) if ended.0 == change.day.0 + 1 => {
            format!("{were} {slower} on {day} only")
        }
        (ChangeShape::Step, Some(ended)) => {
            format!("{were} {slower} from about {day} to {}", Day(ended.0 - 1).with_weekday())
        }
        (ChangeShape::Step, None) if change.day == last_day => {
            format!("{became} {slower} on {day}")
        }
        (ChangeShape::Step, None) => format!("{became} {slower} around {day} and stayed slower"),
    }
}

/// Whether the start of the change is known to the day. `possible_days` has the earliest and the
/// latest candidate.
fn is_on_one_day(change: &TimeChange) -> bool {
    change.possible_days[0] == change.possible_days[1]
}

/// Appends the most likely causes of the slowdown.
fn with_causes(sentence: Sentence, change: &TimeChange) -> Sentence {
    let is_over = change.ended.is_some() || change.shape == ChangeShape::Day;
    let is = if is_over { "was" } else { "is" };
    let specific: Vec<_> =
        change.causes.iter().filter(|cause| !cause.kind.is_unspecific()).collect();
    // The kinds before `Branch` are specific enough to be called causes. The later ones only
    // describe the slowdown.
    let blamed: Vec<_> =
        specific.iter().filter(|cause| cause.kind < CauseKind::Branch).take(MAX_NAMED).collect();
    let sentence = if change.like_for_like {
        sentence
    } else {
        sentence.words(", because the mix of builds changed")
    };
    match (&blamed[..], specific.first()) {
        ([first, second], _) => {
            let sentence = sentence
                .words(format!("; the likely causes {} ", if is_over { "were" } else { "are" }));
            describe(
                describe(sentence, first, Initial::Lower).words(" and "),
                second,
                Initial::Lower,
            )
        }
        ([only], _) => {
            describe(sentence.words(format!("; the likely cause {is} ")), only, Initial::Lower)
        }
        (_, Some(cause)) => describe(sentence.words("; "), cause, Initial::Lower),
        (_, None) if change.like_for_like => sentence.words("; no single cause stands out"),
        (_, None) => sentence,
    }
}

/// Appends a noun phrase for the kinds that precede `Branch` in [`CauseKind`], and a clause for the
/// others.
fn describe(sentence: Sentence, cause: &Cause, case: Initial) -> Sentence {
    let name = cause.name.as_str();
    let (words, name) = match cause.kind {
        CauseKind::Node => ("the slow worker ", name),
        CauseKind::Slots => ("the loss of slots in the pool ", pool_name(name)),
        CauseKind::ToolVersion => ("the client version ", name),
        CauseKind::FlagAdded => ("the new flag ", name),
        CauseKind::FlagRemoved => ("the removal of the flag ", name),
        CauseKind::Target => ("the target ", name),
        CauseKind::CacheMisses => ("a lower cache hit rate", ""),
        CauseKind::Branch => ("the slow builds are those of the branch ", name),
        CauseKind::User => ("the slow builds are those of the user ", name),
        CauseKind::Queue if !cause.names_pool => ("actions waited longer in the queue", ""),
        CauseKind::Queue => ("actions waited longer for the pool ", pool_name(name)),
        CauseKind::Fetching => ("workers took longer to fetch inputs", ""),
        CauseKind::Uploading => ("workers took longer to store outputs", ""),
        CauseKind::Commit => match &cause.range {
            Some([first, _]) => {
                ("the first slow commit is one of those from ", format::short(first))
            }
            None => ("the first slow commit is ", format::short(name)),
        },
        CauseKind::Analysis => ("loading and analysis took longer", ""),
        CauseKind::Running => ("more time went into running actions", ""),
        CauseKind::Client => ("more time passed outside of the cluster", ""),
        CauseKind::Workload => ("a larger share of the builds ran ", name),
    };
    let (initial, rest) = words.split_at(1);
    let sentence = sentence
        .words(if case == Initial::Upper { initial.to_uppercase() } else { initial.to_owned() })
        .words(rest);
    let sentence = if name.is_empty() { sentence } else { with_name(sentence, name) };
    match (&cause.range, cause.kind, MissReason::parse(&cause.name)) {
        (Some([_, last]), ..) => sentence.words(" to ").name(format::short(last)),
        (_, CauseKind::CacheMisses, reason) if reason != MissReason::Unknown => {
            sentence.words(format!(" ({})", listings::miss_label(reason).to_lowercase()))
        }
        _ => sentence,
    }
}

/// The page about what a cause names, for the days around the change.
fn cause_url(cause: &Cause, change: &TimeChange) -> Option<Url> {
    let name = &cause.name;
    let [[from, _], [_, to]] = change.days;
    let around = |path| Url::new(path).with("days", to.0 + 1 - from.0).with("to", to);
    let builds = |filter| links::counted_builds(from, to).with(filter, name);
    match cause.kind {
        CauseKind::Node => Some(urls::node(name)),
        CauseKind::Slots | CauseKind::Queue if cause.names_pool => {
            Some(around("/capacity").with("pool", pool_name(name)))
        }
        CauseKind::Target => Some(around("/cost").with("target", name)),
        CauseKind::CacheMisses => Some(around("/cache")),
        CauseKind::Branch => Some(builds("branch")),
        CauseKind::User => Some(builds("user")),
        CauseKind::Commit => Some(urls::build_list().with("commit", name)),
        CauseKind::Workload => Some(builds("q")),
        _ => None,
    }
}

fn value(cause: &Cause, side: usize) -> String {
    let value = cause.values[side];
    match cause.unit {
        Unit::Us => micros(value),
        Unit::Count => count(value),
        Unit::Percent => format!("{value}%"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Wednesday, 2024-10-09.
    const DAY: Day = Day(20_005);

    fn text(shape: ChangeShape, ended: Option<i64>, causes: &[(CauseKind, &str)]) -> String {
        let cause = |&(kind, name): &(CauseKind, &str)| Cause {
            kind,
            name: name.into(),
            measure: "",
            unit: Unit::Us,
            values: [1, 2],
            range: None,
            names_pool: matches!(kind, CauseKind::Slots | CauseKind::Queue),
        };
        let change = TimeChange {
            day: DAY,
            possible_days: [DAY; 2],
            shape,
            slower: true,
            percent: 45,
            like_for_like: causes.iter().all(|cause| cause.0 != CauseKind::Workload),
            ended: ended.map(|days| Day(DAY.0 + days)),
            days: [[DAY; 2], [Day(DAY.0 + 9); 2]],
            builds: [9, 9],
            p50_us: [1, 2],
            causes: causes.iter().map(cause).collect(),
        };
        headline(&change, Day(DAY.0 + 9), true).text.to_string()
    }

    #[test]
    fn says_when_builds_slowed_whether_they_recovered_and_why() {
        use CauseKind::{Commit, Node, Running, Target, Workload};
        assert_eq!(
            text(ChangeShape::Step, None, &[(Node, "w"), (Target, "//:t"), (Running, "")]),
            "Builds became 45% slower around Wed, Oct 9 and stayed slower; the likely causes are the slow worker w and the target //:t."
        );
        assert_eq!(
            text(ChangeShape::Step, Some(2), &[(Commit, "0123456789"), (Running, "")]),
            "Builds were 45% slower from about Wed, Oct 9 to Thu, Oct 10; the first slow commit is 01234567."
        );
        assert_eq!(
            text(ChangeShape::Gradual, None, &[(Running, "")]),
            "Builds became 45% slower between Oct 9 and Oct 18; no single cause stands out."
        );
        assert_eq!(
            text(ChangeShape::Step, Some(1), &[(Workload, "test //...")]),
            "The typical build was 45% slower on Wed, Oct 9 only, because the mix of builds changed; a larger share of the builds ran test //...."
        );
    }
}
