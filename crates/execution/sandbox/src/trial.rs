//! Startup trials: `launched` tests each staging method by running a command in such an exec root.
//!
//! A method that passes works for actions. A trial's files are all in one folder, which the caller
//! removes.

use std::fs::{self, Permissions};
use std::io;
use std::os::unix::fs::{PermissionsExt, chown};
use std::path::Path;

use crate::{ExecRoot, Network, Request};

/// The content of the staged files, which must be the same after the trial.
const CONTENT: &str = "kept\n";

/// Fails if the file can be modified, or cannot be read, renamed and removed.
const CHANGE: &str = "chmod 666 file; echo changed >file; chmod u+w file && exit 1
test \"$(cat file)\" = kept && mv file moved && rm moved";

/// The files in the lower layer of [`Trial::Overlay`].
const LOWER_FILES: [&str; 4] = ["written", "renamed", "removed", "replaced/file"];

/// Needs copy-up, whiteouts and opaque directories. Some file systems accept the mount and then fail at these.
const MODIFY_LOWER: &str = r#"echo more >>written; mv renamed moved; rm -r removed replaced; mkdir replaced
set -- * replaced/* $(cat written moved)
test "$*" = 'moved replaced written replaced/* kept more kept' || { echo "wrong content: $*" >&2; exit 1; }"#;

/// What to test.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Trial {
    /// A plain folder.
    Plain,
    /// An overlay, in which files of the lower layer are written, renamed and removed.
    Overlay,
    /// A plain folder with a hard link to a file that this host uid owns.
    HardLink(u32),
    /// A plain folder, and a bridge network.
    Bridge,
}

impl Trial {
    /// Creates the trial's files in `folder`, and returns a request that must exit with 0.
    pub(crate) fn stage(self, folder: &Path) -> io::Result<Request> {
        for name in ["lower", "upper", "work", "tmp"] {
            fs::create_dir_all(folder.join(name))?;
        }
        for name in ["stdout", "stderr"] {
            fs::write(folder.join(name), b"")?;
        }
        let root = match self {
            Trial::Plain | Trial::Bridge | Trial::HardLink(_) => {
                ExecRoot::Plain(folder.join("upper"))
            }
            Trial::Overlay => ExecRoot::Overlay {
                lowers: vec![folder.join("lower")],
                upper: folder.join("upper"),
                work: folder.join("work"),
            },
        };
        let mut arguments = vec!["true".into()];
        if let Trial::Overlay = self {
            fs::create_dir(folder.join("lower/replaced"))?;
            for name in LOWER_FILES {
                fs::write(folder.join("lower").join(name), CONTENT)?;
            }
            arguments = ["sh", "-ec", MODIFY_LOWER].map(Into::into).to_vec();
        }
        if let Trial::HardLink(user) = self {
            let file = folder.join("file");
            fs::write(&file, CONTENT)?;
            fs::set_permissions(&file, Permissions::from_mode(0o444))?;
            chown(&file, Some(user), None)?;
            fs::hard_link(&file, folder.join("upper/file"))?;
            arguments = ["sh", "-c", CHANGE].map(Into::into).to_vec();
        }
        let [tmp, stdout, stderr] = ["tmp", "stdout", "stderr"].map(|name| folder.join(name));
        let network = if let Trial::Bridge = self { Network::Bridge } else { Network::Loopback };
        Ok(Request { network, ..Request::new(arguments, root, tmp, stdout, stderr) })
    }

    /// Whether the shared input files are unchanged.
    pub(crate) fn inputs_intact(self, folder: &Path) -> bool {
        let file = folder.join("file");
        match self {
            Trial::Plain | Trial::Bridge => true,
            Trial::Overlay => {
                LOWER_FILES.iter().all(|name| has_content(&folder.join("lower").join(name)))
            }
            Trial::HardLink(_) => {
                fs::metadata(&file).is_ok_and(|found| found.permissions().mode() & 0o777 == 0o444)
                    && has_content(&file)
            }
        }
    }
}

fn has_content(file: &Path) -> bool {
    fs::read_to_string(file).is_ok_and(|content| content == CONTENT)
}
