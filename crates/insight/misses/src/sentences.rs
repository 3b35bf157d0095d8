//! Summarizes a build's cache misses in a few English sentences, for the web UI and the command
//! `why`: "12 actions ran because a.c changed."
//!
//! Each sentence describes one [`MissGroup`]. If its actions differ from their earlier versions,
//! the group has root *causes*, such as a changed file, and the sentence names them. A group
//! without causes has only a *reason*, such as an evicted result.

use std::fmt::{self, Display};

use bbb_html::{Sentence, format};
use bbb_rows::{Baseline, Cause, CauseKind, MissReason};

use crate::misses::{MissGroup, Misses};

/// How many of the largest groups get a sentence of their own.
const MAX_SENTENCES: usize = 3;
/// How many causes one sentence names.
const MAX_NAMED_CAUSES: usize = 3;

/// Explains [`MissRow::is_new_in_workspace`](bbb_rows::MissRow::is_new_in_workspace), and ends with
/// [`REPOSITORY_FLAG`].
pub(crate) const OTHER_WORKSPACE: &str = "Builds in a folder of another name may be another project's, \
    so they are compared only if they name their repository, as with ";
pub(crate) const REPOSITORY_FLAG: &str = "--build_metadata=REPO_URL=URL";

/// One sentence about a group. `Display` gives its plain text.
#[derive(Clone, Debug)]
pub struct MissSentence<'a> {
    /// The group; `None` for the last sentence, which counts the groups that have none of their
    /// own.
    pub group: Option<&'a MissGroup>,
    /// The wording, and the names in it.
    pub text: Sentence,
}

/// What the actions were compared with, which decides the verb of a sentence.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ComparedWith {
    /// The closest earlier version of each action, from any build.
    EarlierVersions,
    /// The same actions in the first of two builds that the user compares.
    ChosenBuild,
}

impl Misses {
    /// The answer to "why did actions run?" in a few sentences. It says nothing about misses
    /// without a known reason.
    pub fn sentences(&self, compared_with: ComparedWith) -> Vec<MissSentence<'_>> {
        let mut sentences: Vec<_> = Vec::new();
        let mut unnamed_causes = 0;
        for group in self.groups() {
            if sentences.len() < MAX_SENTENCES {
                let text = sentence(group, compared_with);
                sentences.extend(text.map(|text| MissSentence { group: Some(group), text }));
            } else if is_explained(group) {
                // A reason counts as one cause.
                unnamed_causes += group.causes.len().max(1) as u64;
            }
        }
        if unnamed_causes > 0 {
            let verb = if unnamed_causes == 1 { "affects" } else { "each affect" };
            let text = format!(
                "{} {verb} no more actions than these.",
                format::plural(unnamed_causes, "further cause")
            );
            sentences.push(MissSentence { group: None, text: Sentence::new(text) });
        }
        sentences
    }
}

impl Display for MissSentence<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.text.fmt(f)
    }
}

/// Whether a sentence could say why the actions of `group` ran.
fn is_explained(group: &MissGroup) -> bool {
    !group.causes.is_empty() || reason_clause(group.reason, /* is_one */ true).is_some()
}

/// The sentence about `group`. `None` if it has neither causes nor a reason that can be worded.
fn sentence(group: &MissGroup, compared_with: ComparedWith) -> Option<Sentence> {
    let bound = if group.is_lower_bound { "At least " } else { "" };
    let verb = if compared_with == ComparedWith::EarlierVersions {
        "ran"
    } else {
        "could not reuse the first build's results"
    };
    let start = format!("{bound}{} {verb} because ", format::plural(group.actions, "action"));
    if group.causes.is_empty() {
        let reason_clause = reason_clause(group.reason, group.actions == 1)?;
        if group.reason == MissReason::New && group.baselines.contains(&Baseline::Other) {
            let text = format!("{start}{reason_clause} for this workspace. {OTHER_WORKSPACE}");
            return Some(Sentence::new(text).name(REPOSITORY_FLAG).words("."));
        }
        return Some(Sentence::new(format!("{start}{reason_clause}.")));
    }
    let end = format!("{}.{}", baseline_clause(group), other_causes_remark(group));
    let text = with_cause_clauses(Sentence::new(start), &group.causes).words(end);
    // `Inputs` means that the input roots differ, but the changed files are unknown.
    if !group.is_buck2 && group.causes.iter().any(|cause| cause.kind == CauseKind::Inputs) {
        let hint = " The cache does not have their names; Bazel reports them with ";
        return Some(text.words(hint).name("--execution_log_compact_file").words("."));
    }
    Some(text)
}

/// Appends `a.c changed, b.c was added and the variable TZ changed`.
fn with_cause_clauses(mut text: Sentence, causes: &[Cause]) -> Sentence {
    let named = if causes.len() > MAX_NAMED_CAUSES { MAX_NAMED_CAUSES - 1 } else { causes.len() };
    for (at, cause) in causes.iter().take(named).enumerate() {
        let separator = match at {
            0 => "",
            _ if at + 1 == named => " and ",
            _ => ", ",
        };
        // The words around the name, such as "the variable " and " changed".
        let (before, after) = cause.words();
        text = text.words(format!("{separator}{before}"));
        if !cause.name.is_empty() {
            text = text.name(&cause.name);
        }
        text = text.words(after);
    }
    if named < causes.len() {
        let others = format::plural((causes.len() - named) as u64, "other change");
        text = text.words(format!(", along with {others}"));
    }
    text
}

/// Names the baselines, the builds that the earlier versions came from. Users assume their own last
/// build of the same branch, so that baseline needs no clause.
fn baseline_clause(group: &MissGroup) -> &'static str {
    // The set is sorted, with `Own` first.
    let is_known = |baseline: &&Baseline| **baseline != Baseline::Unknown;
    let baselines: Vec<_> = group.baselines.iter().filter(is_known).collect();
    match baselines[..] {
        [] | [Baseline::Own] => "",
        [Baseline::Branch] => ", compared with another user's build of this branch",
        [Baseline::Main] => ", compared with the main branch",
        [Baseline::User] => ", compared with this user's build of another branch",
        [Baseline::Other] => ", compared with an unrelated build",
        [Baseline::Own, ..] => ", compared in part with builds of other users or branches",
        _ => ", compared with builds of other users or branches",
    }
}

/// A further sentence, if some actions of the group would have run without its causes too.
fn other_causes_remark(group: &MissGroup) -> String {
    match group.with_other_causes {
        0 => String::new(),
        _ if group.actions == 1 => " It had other causes too.".to_owned(),
        all if all == group.actions => " They had other causes too.".to_owned(),
        some => format!(" Of these, {} had other causes too.", format::count(some)),
    }
}

/// The clause for a reason that needs no root cause, about one action or several. `None` for other
/// reasons.
fn reason_clause(reason: MissReason, is_one: bool) -> Option<&'static str> {
    let (one, many) = match reason {
        MissReason::New => {
            ("no earlier run of it is recorded", "no earlier run of them is recorded")
        }
        MissReason::Evicted => {
            ("its result was no longer in the cache", "their results were no longer in the cache")
        }
        MissReason::Incomplete => {
            ("one of its cached outputs was evicted", "some of their cached outputs were evicted")
        }
        MissReason::NotCacheable => {
            ("it is marked as not cacheable", "they are marked as not cacheable")
        }
        MissReason::Skipped => {
            ("the client did not ask the cache", "the client did not ask the cache")
        }
        MissReason::FailedBefore => (
            "it failed last time, and failures are not cached",
            "they failed last time, and failures are not cached",
        ),
        MissReason::Concurrent => {
            ("an equal action had not finished yet", "equal actions had not finished yet")
        }
        _ => return None,
    };
    Some(if is_one { one } else { many })
}
