//! Reruns tests as an unprivileged user. Needs root.

use std::{fs, os::unix::fs::PermissionsExt as _, process::Command};

/// Runs some tests of this binary as a user without privileges.
pub(crate) fn run_as_nobody(tests: &[&str]) {
    bbb_testing::needs!(Nobody, Sandbox);
    let folder = tempfile::tempdir().unwrap();
    fs::set_permissions(folder.path(), fs::Permissions::from_mode(0o777)).unwrap();
    bbb_testing::rerun(
        Command::new("setpriv")
            .args(["--reuid=65534", "--regid=65534", "--clear-groups", "--inh-caps=-all"])
            .arg(std::env::current_exe().unwrap())
            .args(tests)
            .env("TMPDIR", folder.path()),
    );
}

#[test]
fn staging_is_safe_for_a_user_without_privileges() {
    let bases = bbb_testing::short_or_long("bases::every_kind_of_change", "bases::");
    let inputs = bbb_testing::short_or_long("inputs::the_deepest_tree_and_unreadable", "inputs::");
    run_as_nobody(&[
        bases,
        "folder_reuse::an_action_sees_nothing",
        inputs,
        "input_metadata::extended",
        "persistent::actions_share",
        "persistent::folder::",
    ]);
}
