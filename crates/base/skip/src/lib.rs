//! The one way to skip a test that the machine cannot run, and to leave its long form to the release tier (the checks
//! of `scripts/test release`).
//!
//! A skipped test counts as passed, so under the variable `CI` it fails instead, unless its reason is in [`ALLOWED`].

use std::process::Command;

/// The kernel was built or booted without support for 32-bit programs.
pub const NO_32_BIT_PROGRAMS: &str = "this kernel runs no 32-bit programs";
/// `scripts/kernel-trial` runs the same cases with control groups of version 2.
pub const NO_CGROUP_V1: &str = "this machine has no memory control groups of version 1";
/// The test copies a shell's libraries by their paths on x86-64.
pub const NOT_X86_64: &str = "this machine has no libraries for x86-64";

/// The reasons for which CI may skip a test. Each is a property of a machine that its owner cannot be asked to change.
pub const ALLOWED: [&str; 3] = [NO_32_BIT_PROGRAMS, NO_CGROUP_V1, NOT_X86_64];

const CI: &str = "CI";

/// Reports that the current test, or the rest of it, cannot run: `return skip("needs root")`.
///
/// # Panics
/// Under `CI`, unless the reason is in [`ALLOWED`].
#[track_caller]
pub fn skip(reason: &str) {
    let under_ci = std::env::var_os(CI).is_some_and(|value| !value.is_empty());
    assert!(!under_ci || ALLOWED.contains(&reason), "CI may not skip this test: {reason}");
    eprintln!("skipped: {reason}");
}

/// `short`, or `long` under `BBB_LONG=yes`, which the release tier sets.
pub fn short_or_long<T>(short: T, long: T) -> T {
    if std::env::var("BBB_LONG").is_ok_and(|value| value == "yes") { long } else { short }
}

/// Runs a command that runs tests again with fewer privileges. They may skip what needs more, because their first run covers it.
///
/// # Panics
/// If the command fails, or no test passes.
#[track_caller]
pub fn rerun(command: &mut Command) {
    let output = command.env_remove(CI).env("RUST_BACKTRACE", "0").output();
    let (succeeded, text) = output.map_or_else(
        |error| (false, error.to_string()),
        |output| {
            let text = [output.stdout, output.stderr].concat();
            (output.status.success(), String::from_utf8_lossy(&text).into_owned())
        },
    );
    let has_passes = text.contains("test result: ok.") && !text.contains("ok. 0 passed");
    assert!(succeeded && has_passes, "{text}");
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;

    const REASON: &str = "BBB_TEST_REASON";

    fn this_binary(test: &str) -> Command {
        let mut command = Command::new(std::env::current_exe().unwrap());
        command.args(["--exact", test, "--ignored"]);
        command
    }

    #[test]
    #[ignore = "run by the other tests"]
    fn skipping() {
        skip(&std::env::var(REASON).unwrap());
    }

    #[test]
    fn ci_fails_a_skip_unless_its_reason_is_allowed() {
        let passes = |ci, reason| {
            let output = this_binary("tests::skipping").env(CI, ci).env(REASON, reason).output();
            output.unwrap().status.success()
        };
        assert!(!passes("true", "needs root"));
        assert!(passes("true", NO_32_BIT_PROGRAMS));
        assert!(passes("", "needs root"));
    }

    #[test]
    fn a_rerun_may_skip() {
        rerun(this_binary("tests::skipping").env(CI, "true").env(REASON, "needs root"));
    }

    #[test]
    #[should_panic(expected = "0 passed")]
    fn a_rerun_of_no_test_fails() {
        rerun(&mut this_binary("tests::misspelled"));
    }

    /// The lines of the Rust files below `folder` that begin with `#[ignore`.
    fn ignored(folder: &Path) -> Vec<String> {
        let of_entry = |path: &Path| {
            if path.is_dir() {
                return ignored(path);
            }
            let is_rust = path.extension().is_some_and(|extension| extension == "rs");
            let text = if is_rust { std::fs::read_to_string(path).unwrap() } else { String::new() };
            let lines = text.lines().map(str::trim).filter(|line| line.starts_with("#[ignore"));
            lines.map(|line| format!("{}: {line}", path.display())).collect()
        };
        folder.read_dir().unwrap().flat_map(|entry| of_entry(&entry.unwrap().path())).collect()
    }

    #[test]
    fn an_ignored_test_is_run_by_something_or_only_measures() {
        let mut all = ignored(&Path::new(env!("CARGO_MANIFEST_DIR")).join("../.."));
        assert!(all.len() > 10, "{all:?}");
        all.retain(|line| !line.contains("run by ") && !line.contains("\"a measurement"));
        assert_eq!(all, [""; 0], "say \"run by ...\" or \"a measurement ...\"");
    }
}
