//! Explains why one action missed the cache, with a line-by-line diff against its earlier version,
//! for the action page and the `why` command.

use std::time::Duration;

use bbb_action_diff::{EarlierBuild, Explanation, diff_actions, if_readable};
use bbb_rows::{ActionRow, MissReason, MissRow, Outcome, Timestamp};

use crate::comparer::Comparer;
use crate::explainer::Explainer;
use crate::request::{Interner, Request};
use crate::sentences::{OTHER_WORKSPACE, REPOSITORY_FLAG};
use crate::{Result, Sources, analysis};

/// How long a request waits for the analysis of its build, before it is explained on its own.
const MAX_WAIT: Duration = Duration::from_secs(3);
/// How many rows are read to find the earlier request by its time. Several requests for one action
/// can end in the same microsecond.
const MAX_SIMULTANEOUS: usize = 4;

impl Explainer {
    /// Why the action of `row` was not cached, and the diff that shows it.
    ///
    /// # Errors
    /// If a source is unavailable.
    pub async fn explain(&self, row: &ActionRow) -> Result<Explanation> {
        if row.outcome == Outcome::Hit {
            let sentence = row.reuse_sentence();
            let sentence = sentence.as_deref().unwrap_or("The result came from the cache.");
            return Ok(Explanation::without_diff(MissReason::Unknown, sentence));
        }
        let sources = self.sources();
        let mut miss = None;
        if row.outcome.ran() {
            let misses = self.of_build(&row.invocation, MAX_WAIT).await;
            miss = misses.and_then(|misses| misses.get(row.ts, &row.action).cloned());
        }
        // If the build's analysis is late or has found nothing, the request is analysed by itself.
        if miss.as_ref().is_none_or(|it| it.reason == MissReason::Unknown && it.previous.is_empty())
        {
            miss = analysis::of_request(sources, row).await?;
        }
        let miss = miss.unwrap_or_default();
        let earlier = earlier_row(sources, &miss).await?;
        let mut explanation = match &earlier {
            Some(earlier) if earlier.action != row.action => {
                difference(sources, earlier, row).await?
            }
            _ => None,
        }
        .unwrap_or_else(|| Explanation::without_diff(miss.reason, sentence(row, &miss)));
        explanation.causes = miss.causes().collect();
        if let Some(earlier) = earlier.as_ref().filter(|earlier| !earlier.invocation.is_empty()) {
            let build = sources.index.build(&earlier.invocation).await?.unwrap_or_default().row;
            let id = earlier.invocation.clone();
            explanation.earlier_build =
                Some(EarlierBuild { id, user: build.user_name, branch: build.branch });
        }
        Ok(Explanation { earlier, ..explanation })
    }
}

async fn earlier_row(sources: &Sources, miss: &MissRow) -> Result<Option<ActionRow>> {
    if miss.previous.is_empty() {
        return Ok(None);
    }
    let before = Timestamp(miss.previous_ts.0.saturating_add(1));
    let rows =
        sources.index.action_requests(&miss.previous, Some(before), MAX_SIMULTANEOUS).await?;
    Ok(rows.into_iter().find(|row| row.ts == miss.previous_ts && row.instance == miss.instance))
}

/// `None` if an action is not in the cache.
async fn difference(
    sources: &Sources,
    before: &ActionRow,
    after: &ActionRow,
) -> Result<Option<Explanation>> {
    let mut names = Interner::default();
    let comparer = Comparer::new(sources);
    let [Some(before), Some(after)] = [before, after].map(|row| Request::of(row, &mut names))
    else {
        return Ok(None);
    };
    let Some(stores) = comparer.stores(&after) else { return Ok(None) };
    let diff = diff_actions(&*stores.cas, &sources.redaction, before.digest, after.digest).await;
    let Some(diff) = if_readable(diff)? else { return Ok(None) };
    let refined_inputs = if diff.inputs.is_opaque() {
        comparer.logged_inputs(&before, &after).await?
    } else {
        comparer.changes_in_read_set(&before, &after).await?
    };
    let diff = match refined_inputs {
        Some(inputs) => diff.with_inputs(&*stores.cas, &sources.redaction, inputs).await,
        None => Ok(diff),
    };
    Ok(if_readable(diff)?.map(Explanation::of_diff))
}

fn sentence(row: &ActionRow, miss: &MissRow) -> String {
    const NO_DETAILS: &str =
        "No details are known, because one of the two actions is not in the cache.";
    match miss.reason {
        MissReason::Unknown if row.outcome == Outcome::Miss => {
            "The client looked the action up, but no run or upload of it has ended here, so there is nothing to compare.".into()
        }
        MissReason::Unknown if miss.previous.is_empty() => {
            "No earlier run of this action was found, but the search did not reach the oldest rows.".into()
        }
        MissReason::Unknown => format!("The action changed. {NO_DETAILS}"),
        MissReason::Input
        | MissReason::Command
        | MissReason::Env
        | MissReason::Platform
        | MissReason::Config => format!("{} {NO_DETAILS}", miss.reason.doc()),
        MissReason::Tools => format!("The action ran because {} changed on the workers.", row.changed_tool),
        _ if miss.is_new_in_workspace() => {
            format!("No earlier run was found for this workspace. {OTHER_WORKSPACE}{REPOSITORY_FLAG}.")
        }
        reason => reason.doc().into(),
    }
}
