//! Compares what a machine has with what the folder gives it. This module is pure.

use std::{collections::BTreeMap, fmt};

use bbb_flags::without_secret;

use super::{
    binary::Binary,
    folder::{Files, Folder},
    layout::{FILES_FOLDER, HEADER, SLOTS, STAGE, copy_name, flag_of},
    record::Record,
    session::Reached,
    worker,
};
use crate::init::{Variable, assignment, service};

const APPARMOR_PROFILE: &str = include_str!("../../../../../packaging/apparmor/buildbuildbuild");
/// A running node loads these files again when they change.
const RELOADED_FILES: [&str; 4] = ["policy", "tls_cert", "tls_key", "tls_client_ca"];

/// What must happen on a machine.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Step {
    Nothing,
    /// Files change, and the node goes on.
    Update,
    Start,
    Restart,
}

/// The changes for one machine.
pub(super) struct Plan {
    pub(super) step: Step,
    pub(super) has_new_program: bool,
    pub(super) has_slots: bool,
    /// The files for the machine's stage, by name.
    pub(super) staged: BTreeMap<String, Vec<u8>>,
    /// The copies that the new settings no longer name.
    pub(super) unused_files: Vec<String>,
    /// A line for each difference, without secrets.
    pub(super) changes: Vec<String>,
}

impl Plan {
    /// `record` is `None` if the machine keeps the one that it has.
    pub(super) fn new(
        folder: &Folder,
        binary: &Binary,
        record: Option<&Record>,
        Reached { listed, is_worker, installed, .. }: &Reached,
    ) -> anyhow::Result<Self> {
        let (shared, files) = if *is_worker {
            worker::settings(folder, installed)?
        } else {
            (folder.variables.clone(), folder.files.clone())
        };
        let slots = listed.as_ref().and_then(|machine| machine.slots.as_deref());
        let variables = variables_for(&shared, &files, slots, FILES_FOLDER);
        let wanted =
            BTreeMap::from_iter(variables.iter().map(|it| (it.name.clone(), it.value.clone())));
        let unit = folder.unit(&installed.program, *is_worker);
        let has_new_program =
            !installed.is_packaged() && installed.checksum.as_ref() != Some(&binary.checksum);
        let mut changes = changed_variables(&installed.variables, &wanted);
        if !service::is_same_unit(&unit, &installed.unit) {
            changes.push("the systemd unit changes".to_owned());
        }
        if installed.is_interrupted || installed.is_outdated {
            changes.push("the node may not have been restarted after its last change".to_owned());
        }
        let mut needs_restart = has_new_program || !changes.is_empty();
        for (name, _) in files.iter().filter(|(name, it)| installed.files.get(*name) != Some(it)) {
            needs_restart |= !RELOADED_FILES.contains(&&**name);
            changes.push(format!("the file of {name} changes"));
        }
        let is_record_old = record.is_some_and(|record| Some(record) != installed.record.as_ref());
        let step = match (installed.is_running, needs_restart) {
            (false, _) => Step::Start,
            (true, true) => Step::Restart,
            (true, false) if is_record_old || !changes.is_empty() => Step::Update,
            (true, false) => Step::Nothing,
        };
        if installed.variables.is_empty() {
            changes.clear();
        }
        let checked = variables_for(&shared, &files, slots, &format!("{STAGE}/files"));
        let texts = [
            ("settings", HEADER.to_owned() + &env_file(&variables, false)?),
            ("check.env", env_file(&checked, true)?),
            ("unit", unit),
            ("profile", APPARMOR_PROFILE.to_owned()),
        ];
        let mut staged =
            BTreeMap::from_iter(texts.map(|(name, it)| (name.to_owned(), it.into_bytes())));
        let record = record.map(serde_json::to_vec).transpose()?;
        staged.extend(record.map(|record| ("record".to_owned(), record)));
        staged.extend(files.into_iter().map(|(name, it)| (format!("files/{name}"), it)));
        let is_unused = |(name, value): &(&String, &String)| {
            **value == format!("{FILES_FOLDER}/{}", copy_name(name))
                && wanted.values().all(|wanted| wanted != *value)
        };
        let unused = installed.variables.iter().filter(is_unused);
        Ok(Self {
            step,
            has_new_program,
            has_slots: wanted.get(SLOTS).is_some_and(|slots| slots != "0"),
            staged,
            unused_files: unused.map(|(name, _)| copy_name(name)).collect(),
            changes,
        })
    }
}

impl Step {
    pub(super) fn starts_node(self) -> bool {
        self >= Self::Start
    }
}

impl fmt::Display for Step {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Nothing => "no change",
            Self::Update => "update without a restart",
            Self::Start => "start",
            Self::Restart => "restart",
        })
    }
}

/// The `shared` variables, with a machine's slots and with the copies of `files` in `copies`.
fn variables_for(
    shared: &[Variable],
    files: &Files,
    slots: Option<&str>,
    copies: &str,
) -> Vec<Variable> {
    let mut variables = shared.to_vec();
    for Variable { name, value, .. } in &mut variables {
        if files.contains_key(&copy_name(name)) {
            *value = format!("{copies}/{}", copy_name(name));
        }
    }
    if let Some(slots) = slots {
        variables.retain(|variable| variable.name != SLOTS);
        variables.push(Variable::new(SLOTS, slots));
    }
    variables.sort_by_key(|variable| variable.line.unwrap_or(usize::MAX));
    variables
}

/// With `keeps_lines`, each variable is on its line of the folder's file, so that errors name that.
fn env_file(variables: &[Variable], keeps_lines: bool) -> anyhow::Result<String> {
    let mut text = String::new();
    for Variable { name, value, line } in variables {
        let line = line.filter(|_| keeps_lines).unwrap_or(0);
        text += &"\n".repeat(line.saturating_sub(text.lines().count() + 1));
        let needs_quotes = value.parse::<u16>().is_err();
        text += &if needs_quotes { assignment(name, value)? } else { format!("{name}={value}\n") };
    }
    Ok(text)
}

/// Shows no value of a variable that goes, because it may be unknown and a secret.
fn changed_variables(
    old: &BTreeMap<String, String>,
    new: &BTreeMap<String, String>,
) -> Vec<String> {
    let shown = |name: &str, value| match name {
        worker::TOKEN => "a token".to_owned(),
        _ if name.starts_with("BBB_") => without_secret(&flag_of(name), value),
        _ => without_secret(name, value),
    };
    let changed = new.iter().filter_map(|(name, value)| match old.get(name) {
        None => Some(format!("{name} is set to {}", shown(name, value))),
        Some(old) if old == value => None,
        Some(old) if shown(name, old) == shown(name, value) => Some(format!("{name} changes")),
        Some(old) => {
            Some(format!("{name} changes from {} to {}", shown(name, old), shown(name, value)))
        }
    });
    let removed = old.keys().filter(|name| !new.contains_key(*name));
    changed.chain(removed.map(|name| format!("{name} is removed"))).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn changes_show_no_secret() {
        let variables = |secret: &str, more: (&str, &str)| {
            let names = ["AWS_SECRET_ACCESS_KEY", "BBB_SECRET_KEY", "BBB_REQUIRED_HEADER_2"];
            let all = names.map(|name| (name, format!("k={secret}")));
            let all = all.into_iter().chain([(more.0, more.1.to_owned())]);
            BTreeMap::from_iter(all.map(|(name, value)| (name.to_owned(), value)))
        };
        let old = variables("hunter1", ("PASSWORD", "hunter"));
        let new = variables("hunter2", ("BBB_PORT", "99"));
        let expected = [
            "AWS_SECRET_ACCESS_KEY changes",
            "BBB_PORT is set to 99",
            "BBB_REQUIRED_HEADER_2 changes",
            "BBB_SECRET_KEY changes",
            "PASSWORD is removed",
        ];
        assert_eq!(changed_variables(&old, &new), expected);
    }
}
