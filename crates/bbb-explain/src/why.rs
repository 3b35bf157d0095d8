//! The answer to "why was it not cached?".

use std::sync::Arc;

use bbb_cas::Cas;
use bbb_digest::Digest;
use bbb_events::Redaction;
use bbb_facts::{ActionRow, MissReason, Outcome};
use serde::Serialize;

use crate::action_diff::{ActionDiff, ValueChange, diff_actions};
use crate::load::{Error, action_digest, if_readable, parse_digest};
use crate::text_diff::LineKind;

/// Why an action was not cached, and the proof. `Display` gives the form for a terminal.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Explanation {
    /// The main cause. `Unknown` for a cache hit, and if nothing could be compared.
    pub reason: MissReason,
    /// The answer, as plain text.
    pub sentence: String,
    /// The earlier request that the answer refers to, if its row is known.
    pub earlier: Option<ActionRow>,
    /// What changed since the earlier action.
    pub diff: Option<ActionDiff>,
}

/// Explains one row. `history` has rows of the same action or the same shape, in any order; other rows and later
/// ones are ignored. It lets the answer include what the recording node had not seen, and may be empty.
///
/// # Errors
/// [`Error::Unavailable`] if the store fails.
pub async fn explain(
    cas: &dyn Cas,
    rules: &Arc<Redaction>,
    row: &ActionRow,
    history: &[ActionRow],
) -> Result<Explanation, Error> {
    use MissReason::{Concurrent, Evicted, FailedBefore, Incomplete, NotCacheable, Skipped};
    if row.outcome == Outcome::Hit {
        return Ok(plain(MissReason::Unknown, "The result came from the cache.", None));
    }
    let same = earlier(row, history)
        .filter(|other| other.action == row.action)
        // A hit during the run was served by that run.
        .filter(|other| other.outcome != Outcome::Hit || other.ts < row.started())
        .max_by_key(|other| other.ts);
    // Behind a load balancer, the lookup may have gone to another node than the one that recorded `row`.
    let was_looked_up = history.iter().any(|other| {
        other.outcome == Outcome::Miss
            && other.action == row.action
            && other.invocation == row.invocation
    });
    let unchanged = match (row.miss_reason, same) {
        (Skipped, _) if !was_looked_up => Some(Skipped),
        (NotCacheable | Incomplete | Concurrent, _) | (Evicted | FailedBefore, None) => {
            Some(row.miss_reason)
        }
        (_, Some(same)) if same.ts > row.started() => Some(Concurrent),
        (_, Some(same)) if same.failed() => Some(FailedBefore),
        (_, Some(_)) => Some(Evicted),
        (_, None) => None,
    };
    if let Some(reason) = unchanged {
        return Ok(plain(reason, reason.doc(), same));
    }
    let (previous, similar) = previous(row, history);
    let Some((before, after)) = previous.zip(action_digest(row)) else {
        return Ok(if row.outcome == Outcome::Miss {
            plain(
                MissReason::Unknown,
                "The client looked the action up, but has not run it here or uploaded it, so there is nothing to compare.",
                None,
            )
        } else {
            plain(
                MissReason::New,
                "It was never built before: no earlier action with this target and these outputs is recorded.",
                None,
            )
        });
    };
    let Some(diff) = if_readable(diff_actions(cas, rules, before, after).await)? else {
        let reason = if row.previous.is_empty() { MissReason::Unknown } else { row.miss_reason };
        let cause =
            if reason == MissReason::Unknown { "The action changed." } else { reason.doc() };
        return Ok(plain(
            reason,
            &format!(
                "{cause} No details are known, because one of the two actions is not in the cache."
            ),
            similar,
        ));
    };
    // Actions of one shape have different output paths only in different configurations.
    let config = first_changed_output(&diff).map(|path| {
        format!("It was built in another configuration: the earlier action wrote {path}.")
    });
    let (reason, sentence) =
        config.map_or_else(|| summary(&diff), |sentence| (MissReason::Config, sentence));
    Ok(Explanation { reason, sentence, earlier: similar.cloned(), diff: Some(diff) })
}

/// Explains why the result of `before` does not serve `after`.
///
/// # Errors
/// As [`diff_actions`].
pub async fn explain_against(
    cas: &dyn Cas,
    rules: &Arc<Redaction>,
    before: Digest,
    after: Digest,
) -> Result<Explanation, Error> {
    if before == after {
        return Ok(plain(MissReason::Unknown, "Both are the same action.", None));
    }
    let diff = diff_actions(cas, rules, before, after).await?;
    let (reason, sentence) = summary(&diff);
    Ok(Explanation { reason, sentence, earlier: None, diff: Some(diff) })
}

fn earlier<'a>(
    row: &'a ActionRow,
    history: &'a [ActionRow],
) -> impl Iterator<Item = &'a ActionRow> {
    history.iter().filter(|other| {
        // A merged request shares its run with `row`, or with another row of the history.
        other.ts < row.ts
            && other.exit_code.is_some()
            && other.instance == row.instance
            && other.outcome != Outcome::Merged
    })
}

/// The last action of the same shape, if possible in the same configuration, and its row.
fn previous<'a>(
    row: &'a ActionRow,
    history: &'a [ActionRow],
) -> (Option<Digest>, Option<&'a ActionRow>) {
    let recorded = parse_digest(&row.digest_function, &row.previous);
    let similar = earlier(row, history)
        .filter(|other| {
            (row.shape != 0 && other.shape == row.shape) || other.action == row.previous
        })
        .max_by_key(|other| (other.output == row.output, other.ts));
    match similar {
        Some(similar)
            if recorded.is_none()
                || similar.output == row.output
                || similar.action == row.previous =>
        {
            (action_digest(similar), Some(similar))
        }
        _ => (recorded, None),
    }
}

fn first_changed_output(diff: &ActionDiff) -> Option<&str> {
    let first = |kind| diff.outputs.iter().find(|line| line.kind == kind);
    first(LineKind::Added).and(first(LineKind::Removed)).map(|line| line.text.as_str())
}

fn plain(reason: MissReason, sentence: &str, earlier: Option<&ActionRow>) -> Explanation {
    Explanation { reason, sentence: sentence.to_owned(), earlier: earlier.cloned(), diff: None }
}

/// Names each kind of difference. Inputs come last, because the other changes often cause them.
fn summary(diff: &ActionDiff) -> (MissReason, String) {
    let values = |what: &str, changes: &[ValueChange]| {
        let first = changes.first()?;
        Some(format!("{what} {} {}{}", first.name, first.verb(), more(changes.len(), false)))
    };
    let causes = [
        (MissReason::Platform, values("platform property", &diff.platform)),
        (MissReason::Env, values("environment variable", &diff.environment)),
        (MissReason::Command, (!diff.arguments.is_empty()).then(|| "arguments changed".into())),
        (
            MissReason::Command,
            (!diff.outputs.is_empty()).then(|| "declared outputs changed".into()),
        ),
        (MissReason::Command, values("setting", &diff.settings)),
        (MissReason::Input, inputs(diff)),
    ];
    let (reasons, clauses): (Vec<_>, Vec<_>) =
        causes.into_iter().filter_map(|(reason, clause)| Some((reason, clause?))).unzip();
    match reasons.first() {
        Some(reason) => (*reason, format!("The {}.", clauses.join("; the "))),
        None => (
            MissReason::Command,
            "Only the salt, the output format or the encoding of the action changed.".into(),
        ),
    }
}

fn inputs(diff: &ActionDiff) -> Option<String> {
    let first = diff.inputs.changes.first()?;
    if first.path == "." {
        return Some("inputs changed, but no file can be named: an input tree is not in the cache, or only modes or times differ".into());
    }
    Some(format!(
        "input {} {}{}",
        first.path,
        first.verb(),
        more(diff.inputs.changes.len(), diff.inputs.truncated)
    ))
}

fn more(count: usize, truncated: bool) -> String {
    match count - 1 {
        0 => String::new(),
        others if truncated => format!(" (and at least {others} more)"),
        others => format!(" (and {others} more)"),
    }
}
