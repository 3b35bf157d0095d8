//! Finds the commit for `VERSION`. Each commit recompiles this crate, so only the binaries may
//! depend on it.

use std::{path::Path, process::Command};

/// `git archive` writes the commit here, because of `.gitattributes`.
const ARCHIVED_COMMIT: &str = "$Format:%H$";
const COMMIT_DIGITS: usize = 8;

fn main() {
    println!("cargo::rerun-if-changed=build.rs");
    let archived = Some(ARCHIVED_COMMIT.to_owned()).filter(|it| !it.starts_with('$'));
    let commit = archived.or_else(checked_out_commit).unwrap_or_default();
    let suffix = commit.get(..COMMIT_DIGITS).map(|it| format!("+{it}")).unwrap_or_default();
    println!("cargo::rustc-env=VERSION_WITH_COMMIT={}{suffix}", env!("CARGO_PKG_VERSION"));
}

fn checked_out_commit() -> Option<String> {
    // A copy of the sources may lie in another project's repository.
    git(&["rev-parse", "--show-prefix"]).filter(|it| it == "crates/clients/client/")?;
    let path = |name: &str| git(&["rev-parse", "--git-path", name]);
    let reftable = path("reftable").filter(|it| Path::new(it).exists());
    let branch = || path(&git(&["symbolic-ref", "HEAD"])?);
    for file in [path("HEAD"), reftable.or_else(branch)].into_iter().flatten() {
        // A packed branch has no file until its next commit, and a missing path would rebuild every
        // time.
        let watched = Path::new(&file).ancestors().find(|it| it.exists())?;
        println!("cargo::rerun-if-changed={}", watched.display());
    }
    git(&["rev-parse", "HEAD"])
}

fn git(arguments: &[&str]) -> Option<String> {
    // Git's hooks have this variable, with which git takes the current folder for the top.
    let output = Command::new("git").args(arguments).env_remove("GIT_DIR").output().ok()?;
    output.status.success().then(|| String::from_utf8_lossy(&output.stdout).trim().to_owned())
}
