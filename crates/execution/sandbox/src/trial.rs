//! Self-tests that find out which kinds of exec root and network work on this machine.
//! `linux_sandbox` runs them in real sandboxes, where they execute, change, rename and remove
//! inputs as actions do.
//!
//! A trial is set up like an action, but its process calls [`Trial::perform`] instead of executing
//! a program, because the host may have none in the usual places. A trial's files are all in one
//! folder, which the caller removes.

use std::ffi::CString;
use std::fs::{self, File, Permissions};
use std::io::{self, Write};
use std::os::unix::fs::{PermissionsExt, chown};
use std::path::Path;

use serde::{Deserialize, Serialize};

use crate::{ExecRoot, Network, Request, TRIAL_CONTENT, TRIAL_INPUT, sys};

const INPUTS: [&str; 4] = [TRIAL_INPUT, "renamed", "removed", "replaced/file"];

/// The mode of the hard-linked input.
const READ_ONLY: u32 = 0o555;

/// What to test.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Trial {
    /// A plain folder.
    Plain,
    /// An overlay whose lower layer has the inputs.
    Overlay,
    /// A plain folder with a hard link to a file that this host uid owns.
    HardLink(u32),
    /// A plain folder, and this kind of bridge network.
    Bridge(Network),
}

impl Trial {
    /// Creates the trial's files in `folder`, and returns a request that must exit with 0.
    pub(crate) fn stage(self, folder: &Path) -> io::Result<Request> {
        let [lower, upper, work, tmp, output] =
            ["lower", "upper", "work", "tmp", "output"].map(|name| folder.join(name));
        [&lower, &upper, &work, &tmp].into_iter().try_for_each(fs::create_dir_all)?;
        fs::write(&output, b"")?;
        let inputs = if self == Trial::Overlay { &lower } else { &upper };
        fs::create_dir(inputs.join("replaced"))?;
        INPUTS.iter().try_for_each(|name| fs::write(inputs.join(name), TRIAL_CONTENT))?;
        let input = inputs.join(TRIAL_INPUT);
        set_mode(&input, 0o755)?;
        if let Trial::HardLink(user) = self {
            set_mode(&input, READ_ONLY)?;
            chown(&input, Some(user), None)?;
            fs::hard_link(&input, lower.join(TRIAL_INPUT))?;
        }
        let root = match self {
            Trial::Overlay => ExecRoot::Overlay { lowers: vec![lower], upper, work },
            _ => ExecRoot::Plain(upper),
        };
        let network = if let Trial::Bridge(kind) = self { kind } else { Network::Loopback };
        let request = Request::new(vec![TRIAL_INPUT.into()], root, tmp, output.clone(), output);
        Ok(Request { network, ..request })
    }

    /// Runs in the exec root, with all restrictions of an action. The error names the step that
    /// failed.
    pub(crate) fn perform(self) -> Result<(), String> {
        step("execute an input", execute_input())?;
        if let Trial::HardLink(_) = self {
            // Both must fail, which `inputs_intact` checks.
            let _ = set_mode(TRIAL_INPUT.as_ref(), 0o777);
            let _ = append_to_input();
        } else {
            step("write to an input", append_to_input())?;
        }
        // An overlay needs whiteouts and opaque directories for these. Some file systems accept the
        // mount and fail here.
        step("rename an input", fs::rename("renamed", "moved"))?;
        step("remove an input", fs::remove_file("removed"))?;
        step("remove an input directory", fs::remove_dir_all("replaced"))?;
        step("create a directory", fs::create_dir("replaced"))?;
        step("write an output", fs::write("replaced/output", TRIAL_CONTENT))?;
        let count = |folder| fs::read_dir(folder).map_or(0, Iterator::count);
        let is_right = has_content("moved".as_ref()) && count(".") == 3 && count("replaced") == 1;
        step("read the changed inputs", ensure(is_right))
    }

    /// Whether the shared input files are unchanged.
    pub(crate) fn inputs_intact(self, folder: &Path) -> bool {
        let shared = folder.join("lower");
        match self {
            Trial::Plain | Trial::Bridge(_) => true,
            Trial::Overlay => INPUTS.iter().all(|name| has_content(&shared.join(name))),
            Trial::HardLink(_) => {
                let file = shared.join(TRIAL_INPUT);
                fs::metadata(&file).is_ok_and(|it| it.permissions().mode() & 0o777 == READ_ONLY)
                    && has_content(&file)
            }
        }
    }
}

/// Checks that inputs may be executed. `ENOEXEC` counts as success, because the input is not a
/// valid program. The kernel finds that out only after the mount's options and the security modules
/// have allowed its execution.
fn execute_input() -> io::Result<()> {
    let name = CString::new(TRIAL_INPUT)?;
    let error = sys::execve(&name, &[name.as_ptr(), std::ptr::null()], &[std::ptr::null()]);
    if error.raw_os_error() == Some(libc::ENOEXEC) { Ok(()) } else { Err(error) }
}

fn append_to_input() -> io::Result<()> {
    File::options().append(true).open(TRIAL_INPUT)?.write_all(TRIAL_CONTENT)?;
    ensure(fs::read(TRIAL_INPUT)? == TRIAL_CONTENT.repeat(2))
}

fn step(what: &str, outcome: io::Result<()>) -> Result<(), String> {
    outcome.map_err(|error| format!("an action cannot {what}: {error}"))
}

fn ensure(is_right: bool) -> io::Result<()> {
    if is_right { Ok(()) } else { Err(io::Error::other("the content is wrong")) }
}

fn set_mode(file: &Path, mode: u32) -> io::Result<()> {
    fs::set_permissions(file, Permissions::from_mode(mode))
}

fn has_content(file: &Path) -> bool {
    fs::read(file).is_ok_and(|content| content == TRIAL_CONTENT)
}
