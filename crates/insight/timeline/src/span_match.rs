//! Matches a span of Bazel's profile with the action that the cluster recorded for it, so that the
//! critical path can link to action pages.
//!
//! A span has a description, such as `Compiling a/b.cc`, and times, but no action digest. The match
//! is therefore a heuristic.

use std::cmp::Reverse;

use bbb_build_events::Span;

use crate::action_name::file_name;
use crate::action_set::{Action, ActionSet};

/// How far a request may lie outside of its step, since the two are timed by different clocks.
const CLOCK_TOLERANCE_US: i64 = 500_000;
/// The most actions that are examined for one step, from its end backwards.
const MAX_CANDIDATES: usize = 2000;

/// What the description of a step has in common with an action, the weakest evidence first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum NameMatch {
    /// `Compiling Rust rlib cart (3 files)` for `//shop:cart`.
    TargetName,
    /// `Building j/liba.jar` for `liba-native-header.jar`.
    OutputPrefix,
    /// `Compiling a/b.cc` for `b.pic.d`.
    OutputStem,
    /// `Testing //a:b`, or the path of the source or output.
    Exact,
}

/// The action that a span of Bazel's profile waited for.
///
/// A profile names no digests. This takes the request that the span describes best, and among those
/// the one whose time is closest. `start_us` is the span's start on the cluster's clock.
pub(crate) fn action_of_span<'a>(
    span: &Span,
    start_us: i64,
    actions: &'a ActionSet,
) -> Option<&'a Action> {
    let end_us = start_us.saturating_add_unsigned(span.duration_us);
    let ended_by = |us: i64| actions.all.partition_point(|action| action.end_us() <= us);
    let earliest = start_us.saturating_sub(CLOCK_TOLERANCE_US);
    let within_span =
        actions.all[..ended_by(end_us.saturating_add(CLOCK_TOLERANCE_US))].iter().rev();
    let within_span = within_span.take(MAX_CANDIDATES).filter(|action| action.start_us >= earliest);
    // A long request is recognised by its length, also if the clocks differ by more.
    let fills_half_of_span = |action: &Action| action.total_us >= span.duration_us / 2;
    let slack_us = span.duration_us / 4;
    let similar_end = ended_by(end_us.saturating_sub_unsigned(slack_us))
        ..ended_by(end_us.saturating_add_unsigned(slack_us));
    let long_requests = actions.all[similar_end]
        .iter()
        .filter(|action| fills_half_of_span(action))
        .take(MAX_CANDIDATES);
    let words: Vec<_> =
        span.name.split_whitespace().map(|word| word.trim_matches([',', '\'', '"'])).collect();
    let distance = |action: &Action| {
        action.start_us.abs_diff(start_us).saturating_add(action.end_us().abs_diff(end_us))
    };
    // A request that is cut at the end of its build also covers Bazel's last work after the span.
    let fits_into_span = |action: &Action| action.total_us <= span.duration_us || action.is_cut;
    within_span
        .chain(long_requests)
        .filter(|action| fits_into_span(action) && !contradicts(span, action))
        .filter_map(|action| Some((name_match(span, &words, action)?, action)))
        // A request that fills half of the span wins over a short one, even if that has a more
        // similar name.
        .max_by_key(|(name_match, action)| {
            (fills_half_of_span(action), *name_match, Reverse(distance(action)))
        })
        .map(|(_, action)| action)
}

/// Whether the span names another target or another test shard than the action has.
fn contradicts(span: &Span, action: &Action) -> bool {
    let known_to_differ =
        |left: &str, right: &str| !left.is_empty() && !right.is_empty() && left != right;
    // The folder `shard_1_of_3` belongs to a span with `shard 1 of 3` in its name.
    let is_other_shard =
        |shard: &str| !span.name.replace(',', "").contains(&shard.replace('_', " "));
    known_to_differ(label(&span.target), label(&action.target))
        || action.shard().is_some_and(is_other_shard)
}

/// The strongest evidence that the span describes the action. `words` are those of the span's name.
fn name_match(span: &Span, words: &[&str], action: &Action) -> Option<NameMatch> {
    let of_target =
        (!span.target.is_empty() && !action.target.is_empty()).then_some(NameMatch::TargetName);
    // The first word is a verb or a mnemonic.
    words.iter().skip(1).filter_map(|word| match_word(word, action)).chain(of_target).max()
}

fn match_word(word: &str, action: &Action) -> Option<NameMatch> {
    if word.contains("//") {
        return (label(word) == label(&action.target)).then_some(NameMatch::Exact);
    }
    if !word.contains(['/', '.']) && action.target.rsplit(':').next() == Some(word) {
        return (!word.is_empty()).then_some(NameMatch::TargetName);
    }
    if is_same_file(word, &action.source) || is_same_file(word, &action.output) {
        return Some(NameMatch::Exact);
    }
    // Two packages can each have a `util.cc`, so a source file whose path did not match must not
    // match by its stem.
    if extension(word).is_some() && extension(word) == extension(&action.source) {
        return None;
    }
    let stem = file_name(word).split('.').next().filter(|stem| !stem.is_empty())?;
    match file_name(&action.output).strip_prefix(stem)?.chars().next() {
        None | Some('.') => Some(NameMatch::OutputStem),
        Some('-') if extension(word) == extension(&action.output) => Some(NameMatch::OutputPrefix),
        _ => None,
    }
}

/// Descriptions leave out the root of a generated or external file.
fn is_same_file(described: &str, path: &str) -> bool {
    let root = path.strip_suffix(described.trim_start_matches("../"));
    !path.is_empty() && root.is_some_and(|root| root.is_empty() || root.ends_with('/'))
}

fn extension(path: &str) -> Option<&str> {
    Some(file_name(path).rsplit_once('.')?.1)
}

/// Rules print the main repository as `//`, `@//` or `@@//`.
fn label(text: &str) -> &str {
    text.trim_start_matches('@')
}
