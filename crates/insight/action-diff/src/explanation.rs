//! The answer to "why was this action not cached?": one sentence that sums up a diff, and the diff.
//! The web UI and `why` show it.

use std::sync::Arc;

use bbb_build_events::Redaction;
use bbb_digest::Digest;
use bbb_rows::{ActionRow, Cause, MissReason};
use bbb_store::Cas;
use serde::Serialize;

use crate::action_diff::{ActionDiff, ValueChange, diff_actions};
use crate::configuration::configuration;
use crate::load::Error;
use crate::text_diff::LineKind;

/// Why an action was not cached, and the diff that shows it. `Display` gives the form for a
/// terminal.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct Explanation {
    /// The main cause. `Unknown` for a cache hit, and if nothing could be compared.
    pub reason: MissReason,
    /// The answer, as plain text.
    pub sentence: String,
    /// The changes that the differences go back to.
    pub causes: Vec<Cause>,
    /// The earlier request that the answer refers to, if its row is known.
    pub earlier: Option<ActionRow>,
    /// The build of that request.
    pub earlier_build: Option<EarlierBuild>,
    /// What changed since the earlier action.
    pub diff: Option<ActionDiff>,
}

/// The build that an action is compared with.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct EarlierBuild {
    /// The invocation id.
    pub id: String,
    /// Who ran it; empty if not known.
    pub user: String,
    /// Its branch; empty if not known.
    pub branch: String,
}

impl EarlierBuild {
    /// ` by USER on BRANCH`, as far as they are known.
    pub fn origin(&self) -> String {
        let parts = [(" by ", &*self.user), (" on ", &self.branch)].into_iter();
        parts.filter(|(_, name)| !name.is_empty()).flat_map(<[_; 2]>::from).collect()
    }
}

impl Explanation {
    /// An explanation without a diff.
    pub fn without_diff(reason: MissReason, sentence: impl Into<String>) -> Self {
        Self { reason, sentence: sentence.into(), ..Self::default() }
    }

    /// The answer that sums up `diff`.
    pub fn of_diff(diff: ActionDiff) -> Self {
        let (reason, sentence) = other_configuration(&diff).unwrap_or_else(|| summary(&diff));
        Self { diff: Some(diff), ..Self::without_diff(reason, sentence) }
    }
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
        return Ok(Explanation::without_diff(MissReason::Unknown, "Both are the same action."));
    }
    Ok(Explanation::of_diff(diff_actions(cas, rules, before, after).await?))
}

fn other_configuration(diff: &ActionDiff) -> Option<(MissReason, String)> {
    let first = |kind| diff.outputs.iter().find(|line| line.kind == kind).map(|line| &*line.text);
    let (before, after) = (first(LineKind::Removed)?, first(LineKind::Added)?);
    (configuration(before)? != configuration(after)?).then(|| {
        let sentence = "It was built in another configuration: the earlier action wrote";
        (MissReason::Config, format!("{sentence} {before}."))
    })
}

/// Names each kind of difference. Inputs come last, because the other changes often cause them.
fn summary(diff: &ActionDiff) -> (MissReason, String) {
    let values = |what: &str, changes: &[ValueChange]| {
        let first = changes.first()?;
        Some(format!(
            "{what} {} {}{}",
            first.name,
            first.verb(),
            more(changes.len(), /* truncated */ false)
        ))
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
    if diff.inputs.is_opaque() {
        return Some("inputs changed, but the cache does not have their names".into());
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
