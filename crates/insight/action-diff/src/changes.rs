//! Names what differs between two actions, without the values and lines that a
//! [diff](crate::diff_actions) shows.
//!
//! `bbb-misses` runs this for each action of a build, and stores the names as causes.

use std::collections::BTreeMap;
use std::sync::Arc;

use bbb_build_events::Redaction;
use bbb_digest::Digest;
use bbb_rows::{Cause, CauseKind, Change, MissReason};
use bbb_store::Cas;

use crate::action_diff::{ActionSide, ValueChange, changed};
use crate::configuration::{around_configuration, configuration};
use crate::load::Error;
use crate::mask::Masker;
use crate::tree_diff::{TreeDiff, changed_paths};

/// The longest option name. A longer one is taken to include its value, which may be secret and
/// must not be stored in a row.
const MAX_OPTION_BYTES: usize = 48;
/// With more differing arguments, the command counts as changed as a whole.
const MAX_OPTIONS: usize = 16;

/// What differs between two actions.
#[derive(Clone, Debug)]
pub struct ChangeSummary {
    /// The main difference.
    pub reason: MissReason,
    /// The differences outside of the inputs. A cause of the kind `Command` has no name.
    pub settings: Vec<Cause>,
    /// The inputs that differ, without their lines. Empty if the configuration differs.
    pub inputs: TreeDiff,
    /// Whether the declared outputs differ by more than their configuration.
    pub has_other_outputs: bool,
}

/// Compares two different actions. It reads no input file.
///
/// # Errors
/// As [`diff_actions`](crate::diff_actions).
pub async fn compare_actions(
    cas: &dyn Cas,
    rules: &Arc<Redaction>,
    before: Digest,
    after: Digest,
) -> Result<ChangeSummary, Error> {
    let (old, new) = tokio::try_join!(ActionSide::read(cas, before), ActionSide::read(cas, after))?;
    let has_other_outputs = !outputs(&old).eq(outputs(&new));
    if let Some(name) = new_configuration(&old, &new) {
        // Every path and many arguments differ as a consequence.
        let settings = vec![Cause::new(CauseKind::Configuration, Change::Changed, name)];
        let inputs = TreeDiff::default();
        return Ok(ChangeSummary {
            reason: MissReason::Config,
            settings,
            inputs,
            has_other_outputs,
        });
    }
    let inputs = changed_paths(cas, old.action.input_root, new.action.input_root).await?;
    let mut settings = settings(&old, &new, rules);
    if settings.is_empty() && inputs.changes.is_empty() {
        settings.push(whole_command());
    }
    let reason = match settings.first().map(|cause| cause.kind) {
        Some(CauseKind::Property) => MissReason::Platform,
        Some(CauseKind::Variable) => MissReason::Env,
        Some(_) => MissReason::Command,
        None => MissReason::Input,
    };
    Ok(ChangeSummary { reason, settings, inputs, has_other_outputs })
}

/// The declared outputs without their configuration.
fn outputs(side: &ActionSide) -> impl Iterator<Item = (&str, &str)> {
    let paths = side.command.outputs.iter().map(|output| &*output.declared);
    paths.map(|path| around_configuration(path).unwrap_or((path, "")))
}

/// The configuration of `new`, if both have one and they differ. It is read from the path of the
/// first declared output.
fn new_configuration<'a>(old: &'a ActionSide, new: &'a ActionSide) -> Option<&'a str> {
    let [old, new] =
        [old, new].map(|side| configuration(&side.command.outputs.iter().next()?.declared));
    new.filter(|_| old.is_some() && old != new)
}

/// The differences outside of the inputs: properties, then variables, then the command. The first
/// one decides the miss reason.
fn settings(old: &ActionSide, new: &ActionSide, rules: &Arc<Redaction>) -> Vec<Cause> {
    let sides = [old, new];
    let masker = Masker::new(&[&old.command, &new.command], rules);
    let named = |kind, values: Vec<ValueChange>| {
        values.into_iter().map(move |value| {
            Cause::new(kind, Change::between(value.before, value.after), &value.name)
        })
    };
    let no_value = |_: &str, _: &str| String::new();
    let variables = changed(sides.map(|side| side.command.environment.clone()), no_value);
    let mut causes: Vec<_> =
        named(CauseKind::Property, changed(sides.map(ActionSide::platform), no_value))
            .chain(named(CauseKind::Variable, variables))
            .collect();
    let options = options(&old.command.arguments, &new.command.arguments, &masker);
    let differs_beyond_options =
        options.is_none() || old.settings() != new.settings() || old.outputs() != new.outputs();
    causes.extend(options.into_iter().flatten());
    causes.extend(differs_beyond_options.then(whole_command));
    causes
}

fn whole_command() -> Cause {
    Cause::new(CauseKind::Command, Change::Changed, "")
}

/// The options that differ; `None` if other arguments differ too, or only their order does.
fn options(before: &[String], after: &[String], masker: &Masker) -> Option<Vec<Cause>> {
    if before == after {
        return Some(Vec::new());
    }
    // How many more times each argument occurs in `after` than in `before`.
    let mut counts = BTreeMap::<&String, i64>::new();
    for (arguments, step) in [(before, -1), (after, 1)] {
        arguments.iter().for_each(|argument| *counts.entry(argument).or_default() += step);
    }
    counts.retain(|_, count| *count != 0);
    if !(1..=MAX_OPTIONS).contains(&counts.len()) {
        return None;
    }
    let mut changes = BTreeMap::new();
    for (argument, count) in counts {
        let masked = masker.arguments(std::slice::from_ref(argument)).concat();
        let change = if count > 0 { Change::Added } else { Change::Removed };
        let known = changes.entry(option_name(&masked)?.to_owned()).or_insert(change);
        if *known != change {
            *known = Change::Changed;
        }
    }
    Some(
        changes.iter().map(|(name, &change)| Cause::new(CauseKind::Option, change, name)).collect(),
    )
}

fn option_name(argument: &str) -> Option<&str> {
    let name = argument.split('=').next()?;
    let is_plain = name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_+".contains(&byte));
    (name.starts_with('-') && is_plain && name.len() <= MAX_OPTION_BYTES).then_some(name)
}
