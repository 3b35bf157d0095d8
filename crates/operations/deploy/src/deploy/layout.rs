//! Where `deploy` keeps its files on a machine, and the names in them that it relies on.

pub(super) const SETTINGS_FILE: &str = "/etc/default/buildbuildbuild";
/// Has a copy of each file that the settings name.
pub(super) const FILES_FOLDER: &str = "/etc/buildbuildbuild";
pub(super) const DEPLOY_FOLDER: &str = "/var/lib/buildbuildbuild-deploy";
/// Holds the new files until `doctor` accepts them.
pub(super) const STAGE: &str = "/var/lib/buildbuildbuild-deploy/next";
pub(super) const STAGED_PROGRAM: &str = "/var/lib/buildbuildbuild-deploy/next/buildbuildbuild";

/// The first line of the settings that `deploy` has written.
pub(super) const HEADER: &str =
    "# deploy replaces this file. Change the settings in the cluster's folder.\n";
/// The variable and the value that make the service an external worker.
pub(super) const COMMAND: (&str, &str) = ("BBB_COMMAND", "worker");
pub(super) const SLOTS: &str = "BBB_WORKER_SLOTS";

/// The name below which the machines keep the file of a variable.
pub(super) fn copy_name(variable: &str) -> String {
    variable.trim_start_matches("BBB_").to_lowercase()
}

/// The flag that a variable sets, such as `redact` for `BBB_REDACT_2`.
pub(super) fn flag_of(variable: &str) -> String {
    copy_name(variable.trim_end_matches(|letter: char| letter.is_ascii_digit() || letter == '_'))
}
