//! Lists everything that differs between two actions, with values and lines, for the page of an
//! action and for `why`.

use std::collections::BTreeMap;

use std::sync::Arc;

use bbb_build_events::Redaction;
use bbb_digest::Digest;
use bbb_reapi::{Action, Command};
use bbb_rows::Change;
use bbb_store::Cas;
use serde::Serialize;

use crate::json;
use crate::load::{Error, read_action, read_command};
use crate::mask::Masker;
use crate::text_diff::{DiffLine, changed_secret, diff_on_blocking_thread, shortened};
use crate::tree_diff::{TreeDiff, diff_trees};

/// The most changed variables, and the most changed properties, that are listed.
const MAX_VALUES: usize = 100;

/// Everything that differs between two actions. A changed secret is listed, with both values
/// masked.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct ActionDiff {
    /// The earlier action.
    #[serde(serialize_with = "json::digest")]
    pub before: Digest,
    /// The later action.
    #[serde(serialize_with = "json::digest")]
    pub after: Digest,
    /// The arguments, one on each line; empty if they are equal.
    pub arguments: Vec<DiffLine>,
    /// The declared outputs, likewise.
    pub outputs: Vec<DiffLine>,
    /// The environment variables that differ; at most 100.
    pub environment: Vec<ValueChange>,
    /// The platform properties that differ; at most 100.
    pub platform: Vec<ValueChange>,
    /// Working directory, timeout and `do_not_cache`.
    pub settings: Vec<ValueChange>,
    /// The input files that differ.
    pub inputs: TreeDiff,
}

impl ActionDiff {
    /// Replaces the changed inputs, and compares their lines.
    ///
    /// # Errors
    /// As [`diff_actions`].
    pub async fn with_inputs(
        self,
        cas: &dyn Cas,
        rules: &Arc<Redaction>,
        mut inputs: TreeDiff,
    ) -> Result<Self, Error> {
        let (old, new) = tokio::try_join!(
            ActionSide::read(cas, self.before),
            ActionSide::read(cas, self.after)
        )?;
        inputs.add_lines(cas, &rules_for_inputs(rules, [&old, &new])).await?;
        Ok(Self { inputs, ..self })
    }
}

/// A named value that differs.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct ValueChange {
    /// The name of the variable, property or setting.
    pub name: String,
    /// `None` if it was added.
    pub before: Option<String>,
    /// `None` if it was removed.
    pub after: Option<String>,
}

impl ValueChange {
    /// What happened, to follow the name in a sentence.
    pub fn verb(&self) -> &'static str {
        Change::between(self.before.as_ref(), self.after.as_ref()).verb()
    }
}

/// Compares two actions, down to the lines of their input files.
///
/// # Errors
/// If an action or command cannot be read. Missing inputs only make the result less detailed.
pub async fn diff_actions(
    cas: &dyn Cas,
    rules: &Arc<Redaction>,
    before: Digest,
    after: Digest,
) -> Result<ActionDiff, Error> {
    let (old, new) = tokio::try_join!(ActionSide::read(cas, before), ActionSide::read(cas, after))?;
    let sides = [&old, &new];
    let masker = Masker::new(&[&old.command, &new.command], rules);
    let variable = |name: &str, value: &str| masker.variable(name, value);
    let arguments = sides.map(|side| masker.arguments(&side.command.arguments).join("\n") + "\n");
    let mut arguments = diff_on_blocking_thread(arguments).await?;
    if arguments.is_empty() && old.command.arguments != new.command.arguments {
        arguments = changed_secret();
    }
    let for_inputs = rules_for_inputs(rules, sides);
    Ok(ActionDiff {
        before,
        after,
        arguments,
        outputs: diff_on_blocking_thread(sides.map(ActionSide::outputs)).await?,
        environment: changed(sides.map(|side| side.command.environment.clone()), variable),
        platform: changed(sides.map(ActionSide::platform), |name, value| {
            masker.property(name, value)
        }),
        settings: changed(sides.map(ActionSide::settings), variable),
        inputs: diff_trees(cas, &for_inputs, old.action.input_root, new.action.input_root).await?,
    })
}

/// An input, such as a test's log, can hold the secret variables of either action.
fn rules_for_inputs(rules: &Arc<Redaction>, sides: [&ActionSide; 2]) -> Arc<Redaction> {
    rules.with_variables(sides.into_iter().flat_map(|side| &side.command.environment))
}

/// One of the two compared actions, with its command.
pub(crate) struct ActionSide {
    pub(crate) action: Action,
    pub(crate) command: Command,
}

impl ActionSide {
    pub(crate) async fn read(cas: &dyn Cas, digest: Digest) -> Result<Self, Error> {
        let action = read_action(cas, digest).await?;
        Ok(Self { command: read_command(cas, action.command).await?, action })
    }

    pub(crate) fn outputs(&self) -> String {
        self.command.outputs.iter().flat_map(|output| [&*output.declared, "\n"]).collect()
    }

    pub(crate) fn platform(&self) -> Vec<(String, String)> {
        self.action
            .properties(&self.command)
            .iter()
            .map(|(name, value)| (name.into(), value.into()))
            .collect()
    }

    pub(crate) fn settings(&self) -> Vec<(String, String)> {
        let mut settings = vec![
            ("working_directory".into(), self.command.working_directory.as_str().into()),
            ("do_not_cache".into(), self.action.do_not_cache.to_string()),
        ];
        settings
            .extend(self.action.timeout.map(|timeout| ("timeout".into(), format!("{timeout:?}"))));
        settings
    }
}

/// The names whose values differ between the two `sides`, before and after. `mask` gives the text
/// to show of a value.
pub(crate) fn changed(
    sides: [Vec<(String, String)>; 2],
    mask: impl Fn(&str, &str) -> String,
) -> Vec<ValueChange> {
    // A platform property can have several values.
    let mut by_name = BTreeMap::<String, [Vec<String>; 2]>::new();
    for (side, pairs) in sides.into_iter().enumerate() {
        for (name, value) in pairs {
            by_name.entry(name).or_default()[side].push(value);
        }
    }
    let differing =
        by_name.into_iter().filter(|(_, [before, after])| before != after).take(MAX_VALUES);
    let change = |(name, values): (String, [Vec<String>; 2])| {
        let [before, after] = values.map(|values| {
            (!values.is_empty()).then(|| shortened(&mask(&name, &values.join(", "))))
        });
        ValueChange { name: shortened(&name), before, after }
    };
    differing.map(change).collect()
}
