//! What the tests of all crates share: waits for a condition, and the one way to skip a test that
//! the machine cannot run, and to leave its long form to the release tier (the checks of
//! `scripts/test release`). It knows nothing of the product.
//!
//! A skipped test counts as passed, so under the variable `CI` it fails instead, unless its reason
//! is in [`ALLOWED`]. Every skip is printed, and appended to the file that `BBB_SKIPS` names, which
//! `scripts/test` lists at its end.

mod wait;

use std::{
    env, fs,
    io::{self, Write as _},
    process::Command,
};

pub use wait::{eventually, until};

/// The kernel was built or booted without support for 32-bit programs.
pub const NO_32_BIT_PROGRAMS: &str = "this kernel runs no 32-bit programs";
/// `scripts/kernel-trial` runs the same cases with cgroup v2.
pub const NO_CGROUP_V1: &str = "this machine has no cgroup v1 memory controller";
/// The test copies a shell's libraries by their paths on x86-64.
pub const NOT_X86_64: &str = "this machine has no libraries for x86-64";

/// The reasons for which CI may skip a test. Each is a property of a machine that its owner cannot
/// be asked to change.
pub const ALLOWED: [&str; 3] = [NO_32_BIT_PROGRAMS, NO_CGROUP_V1, NOT_X86_64];

const CI: &str = "CI";
const SKIPS: &str = "BBB_SKIPS";
/// Set where the sandbox is tested in surroundings that would fail the probes of [`Need::Sandbox`].
const HAS_SANDBOX: &str = "BBB_HAS_SANDBOX";

/// What a test needs of the machine besides Rust, a C compiler and the basic tools of Linux.
#[derive(Clone, Copy, Debug)]
pub enum Need {
    /// User, mount and process namespaces.
    Namespaces,
    /// Those, overlays in the temporary folder, and the interpreters that the tests' actions use.
    Sandbox,
    /// A temporary folder whose ctimes show all writes, so that a worker pools plain folders there.
    ExactCtimes,
    /// Access to `/dev/fuse`.
    Fuse,
    /// Root with the right to mount, which root in a container may lack.
    Root,
    /// Root, and a checkout in which the user `nobody` can run programs.
    Nobody,
    /// A program on the `PATH`.
    Program(&'static str),
}

/// Returns from the test, as skipped, unless the machine meets each [`Need`]:
/// `needs!(Root, Program("ip"))`.
#[macro_export]
macro_rules! needs {
    ($($need:ident $(($argument:expr))?),+) => {
        if let Some(reason) = None$(.or_else(|| $crate::Need::$need$(($argument))?.obstacle()))+ {
            return $crate::skip(&reason);
        }
    };
}

impl Need {
    /// Why the machine does not meet this need. Under `CI` there is no reason, so the test runs and
    /// shows what is missing.
    pub fn obstacle(self) -> Option<String> {
        const UNSHARE: &str = "unshare --user --map-root-user --mount --pid --fork --mount-proc";
        const OVERLAY: &str = "mkdir a b c && mount -t overlay -o userxattr,lowerdir=a,upperdir=b,workdir=c x a && rmdir c/work";
        let program = |name| probe(&format!("command -v {name}"), name);
        match self {
            _ if is_set(CI) => None,
            Self::Namespaces | Self::Sandbox if is_set(HAS_SANDBOX) => None,
            Self::Namespaces => probe(&format!("{UNSHARE} true"), "user namespaces"),
            Self::Sandbox => {
                let script = format!(
                    r#"d=$(mktemp -d) && cd "$d" && trap 'rm -rf "$d"' EXIT && {UNSHARE} sh -c '{OVERLAY}'"#
                );
                (Self::Namespaces.obstacle())
                    .or_else(|| probe(&script, "overlays in the temporary folder"))
                    .or_else(|| program("/usr/bin/perl"))
                    .or_else(|| program("/usr/bin/python3"))
            }
            Self::ExactCtimes => probe(
                r#"stat -f -c %T "${TMPDIR:-/tmp}" | grep -E '^(ext|xfs|btrfs)'"#,
                "a temporary folder on ext4, XFS or Btrfs",
            ),
            Self::Fuse => probe("test -c /dev/fuse && : <>/dev/fuse", "access to /dev/fuse"),
            Self::Root => probe("test $(id -u) = 0 && unshare --mount true", "root"),
            Self::Nobody => Self::Root.obstacle().or_else(|| {
                let script = r#"setpriv --reuid=65534 --regid=65534 --clear-groups sh -c 'test -x "$0"' "$0""#;
                probe(script, "a checkout that the user nobody can read")
            }),
            Self::Program(name) => program(name),
        }
    }
}

/// The reason for a skip, if the script fails. Its `$0` is the test binary.
fn probe(script: &str, need: &str) -> Option<String> {
    let output = Command::new("sh").args(["-c", script]).args(env::current_exe()).output();
    (!output.is_ok_and(|output| output.status.success())).then(|| format!("needs {need}"))
}

fn is_set(variable: &str) -> bool {
    env::var_os(variable).is_some_and(|value| !value.is_empty())
}

/// Reports that the current test, or the rest of it, cannot run:
/// `return skip("needs extended attributes")`.
///
/// # Panics
/// Under `CI`, unless the reason is in [`ALLOWED`]. Also if the list of skips cannot be written.
#[track_caller]
pub fn skip(reason: &str) {
    assert!(!is_set(CI) || ALLOWED.contains(&reason), "CI may not skip this test: {reason}");
    let package = env::var("CARGO_PKG_NAME").unwrap_or_default();
    let test = format!("{package} {}", std::thread::current().name().unwrap_or_default());
    // The test harness would hide the output of `eprintln!`.
    let _ = io::stderr().write_all(format!("skipped: {test}: {reason}\n").as_bytes());
    if let Some(path) = env::var_os(SKIPS) {
        let list = fs::File::options().append(true).create(true).open(path);
        let written =
            list.and_then(|mut list| list.write_all(format!("{reason}\t{test}\n").as_bytes()));
        assert!(written.is_ok(), "cannot write to {SKIPS}: {written:?}");
    }
}

/// `short`, or `long` under `BBB_LONG=yes`, which the release tier sets.
pub fn short_or_long<T>(short: T, long: T) -> T {
    if env::var("BBB_LONG").is_ok_and(|value| value == "yes") { long } else { short }
}

/// How many seeds a simulation runs: `all` in the release tier, and otherwise a quarter.
pub fn seed_count(all: u64) -> u64 {
    short_or_long(all.div_ceil(4), all)
}

/// Runs a command that runs tests again with fewer privileges. They may skip what needs more,
/// because their first run covers it.
///
/// # Panics
/// If the command fails, or no test passes.
#[track_caller]
pub fn rerun(command: &mut Command) {
    command.env_remove(CI).env_remove(SKIPS).env(HAS_SANDBOX, "yes").env("RUST_BACKTRACE", "0");
    let (succeeded, text) = command.output().map_or_else(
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
        let mut command = Command::new(env::current_exe().unwrap());
        command.args(["--exact", test, "--ignored"]).env_remove(SKIPS);
        command
    }

    #[test]
    #[ignore = "run by the other tests"]
    fn skipping() {
        skip(&env::var(REASON).unwrap());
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
    #[ignore = "run by the other tests"]
    fn needing() {
        needs!(Program("sh"), Program("no-such-program"));
        panic!("the test ran");
    }

    #[test]
    fn an_unmet_need_is_listed_but_under_ci_the_test_runs() {
        let list = env::temp_dir().join(format!("bbb-skips-{}", std::process::id()));
        let passes = |ci| {
            let mut command = this_binary("tests::needing");
            command.env(CI, ci).env(SKIPS, &list).env("CARGO_PKG_NAME", "crate");
            command.output().unwrap().status.success()
        };
        assert_eq!([passes(""), passes("true")], [true, false]);
        let listed = fs::read_to_string(&list).unwrap();
        fs::remove_file(list).unwrap();
        assert_eq!(listed, "needs no-such-program\tcrate tests::needing\n");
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
            let text = if is_rust { fs::read_to_string(path).unwrap() } else { String::new() };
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
