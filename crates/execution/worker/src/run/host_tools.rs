//! A fingerprint of the programs, libraries and headers in the host's `/usr`.
//!
//! An action without an image uses these tools, but they are in no result's key. The fingerprint
//! shows when workers differ, and keeps runners, saves and reused results to the tools that made
//! them. Machines with the same packages have the same fingerprint. Computing it reads no file
//! contents and only the listed folders, so it takes milliseconds.

use std::{
    collections::BTreeSet,
    ffi::OsString,
    fs,
    io::{self, ErrorKind},
    os::unix::{ffi::OsStrExt as _, fs::MetadataExt as _},
    path::{Path, PathBuf},
    time::Duration,
};

use bbb_digest::{Digest, Function};
use bbb_lifecycle::TaskGroup;
use tokio::{sync::watch, time};

use crate::error::blocking_io;

/// Folders below `/usr`, and whether their files come from packages, which give them the same time
/// on every machine.
const FOLDERS: [(&str, bool); 6] = [
    ("bin", true),
    ("include", true),
    ("lib64", true),
    ("lib/aarch64-linux-gnu", true),
    ("lib/x86_64-linux-gnu", true),
    ("local/bin", false),
];

/// Our own binaries are left out, because they differ between nodes during every upgrade.
const OWN_PROGRAMS: [&str; 2] = ["bbb", "buildbuildbuild"];

/// The most changed files that the log names.
const MAX_NAMED: usize = 10;

/// The fingerprint of the tools below `usr`, as 12 hexadecimal digits. Blocks.
pub fn host_tools(usr: &Path) -> String {
    ToolFiles::read(usr).unwrap_or_default().fingerprint()
}

/// The latest fingerprint of the host's tools. Cheap to clone.
#[derive(Clone, Debug)]
pub struct HostTools(watch::Receiver<String>);

impl HostTools {
    /// The usual time between two looks at the tools.
    pub const INTERVAL: Duration = Duration::from_secs(3 * 60);

    /// Looks at the tools below `usr` now, which blocks, and again after each `interval`.
    pub fn follow(usr: PathBuf, interval: Duration, tasks: &TaskGroup) -> Self {
        let known = ToolFiles::read(&usr).unwrap_or_default();
        let (sender, receiver) = watch::channel(known.fingerprint());
        tasks.spawn_until_stop("host tools", report_changes(usr, interval, known, sender));
        Self(receiver)
    }

    pub(crate) fn current(&self) -> String {
        self.0.borrow().clone()
    }
}

/// A fingerprint that never changes.
impl From<&str> for HostTools {
    fn from(fingerprint: &str) -> Self {
        Self(watch::channel(fingerprint.to_owned()).1)
    }
}

async fn report_changes(
    usr: PathBuf,
    interval: Duration,
    mut known: ToolFiles,
    fingerprint: watch::Sender<String>,
) {
    loop {
        time::sleep(interval).await;
        let folder = usr.clone();
        // A fault, such as a lack of descriptors, is no change.
        let read = blocking_io("list the host's tools", move || ToolFiles::read(&folder)).await;
        let Some(files) = read.ok().filter(|files| *files != known) else { continue };
        let changed = files.paths_changed_since(&known);
        let new = files.fingerprint();
        let old = fingerprint.send_replace(new.clone());
        tracing::info!(
            old,
            new,
            files = changed.len(),
            first = Vec::from_iter(changed.into_iter().take(MAX_NAMED)).join(" "),
            "The worker's tools in /usr have changed. Without an image, this worker uses no runner or save of the old tools. Cached results of the old tools are still served; distrust withdraws them"
        );
        known = files;
    }
}

/// For each file: its folder, its name and its version, each with a zero byte after it.
#[derive(Default, PartialEq, Eq)]
struct ToolFiles(BTreeSet<Vec<u8>>);

impl ToolFiles {
    fn read(usr: &Path) -> io::Result<Self> {
        let mut lines = BTreeSet::new();
        for (folder, is_packaged) in FOLDERS {
            for entry in if_visible(fs::read_dir(usr.join(folder)))?.into_iter().flatten() {
                let entry = entry?;
                let name = entry.file_name();
                let version = if_visible(version(&entry, is_packaged))?.flatten();
                if let Some(version) = version
                    && OWN_PROGRAMS.iter().all(|own| name != *own)
                {
                    let fields = [folder.as_bytes(), name.as_bytes(), version.as_bytes(), b""];
                    lines.insert(fields.join(&0));
                }
            }
        }
        Ok(Self(lines))
    }

    fn fingerprint(&self) -> String {
        let lines = Vec::from_iter(self.0.iter().flatten().copied());
        let digest = Digest::of(Function::Sha256, &lines);
        digest.hash()[..6].iter().map(|byte| format!("{byte:02x}")).collect()
    }

    fn paths_changed_since(&self, earlier: &Self) -> BTreeSet<String> {
        let path = |line: &Vec<u8>| {
            let parts = line.split(|byte| *byte == 0).take(2).map(String::from_utf8_lossy);
            Vec::from_iter(parts).join("/")
        };
        self.0.symmetric_difference(&earlier.0).map(path).collect()
    }
}

/// `None` for a folder.
fn version(entry: &fs::DirEntry, is_packaged: bool) -> io::Result<Option<OsString>> {
    let metadata = entry.metadata()?;
    if metadata.is_symlink() {
        return Ok(Some(fs::read_link(entry.path())?.into_os_string()));
    }
    let time = if is_packaged { metadata.mtime() } else { 0 };
    Ok((!metadata.is_dir()).then(|| format!("{} {time}", metadata.len()).into()))
}

fn if_visible<T>(read: io::Result<T>) -> io::Result<Option<T>> {
    let invisible = [ErrorKind::NotFound, ErrorKind::NotADirectory, ErrorKind::PermissionDenied];
    match read {
        Err(error) if invisible.contains(&error.kind()) => Ok(None),
        read => read.map(Some),
    }
}

#[cfg(test)]
mod tests {
    use std::{fs::File, os::unix::fs::symlink, time::SystemTime};

    use super::*;

    fn machine(compiler: &str, default: &str, node: &str) -> String {
        let usr = tempfile::tempdir().unwrap();
        let bin = usr.path().join("bin");
        fs::create_dir(&bin).unwrap();
        for (name, content) in [("gcc", compiler), ("buildbuildbuild", node)] {
            fs::write(bin.join(name), content).unwrap();
            File::open(bin.join(name)).unwrap().set_modified(SystemTime::UNIX_EPOCH).unwrap();
        }
        symlink(default, bin.join("cc")).unwrap();
        host_tools(usr.path())
    }

    #[test]
    fn follows_the_tools_but_not_the_node_itself() {
        let first = machine("12", "gcc", "1");
        assert_eq!(machine("12", "gcc", "1.1"), first);
        assert_ne!(machine("12.1", "gcc", "1"), first);
        assert_ne!(machine("12", "clang", "1"), first);
    }

    #[test]
    fn keeps_the_fingerprint_that_stored_results_and_saves_have() {
        let lines = b"bin\0cc\0gcc\0bin\0gcc\x002 0\0";
        let digest = Digest::of(Function::Sha256, lines);
        assert_eq!(machine("12", "gcc", "1"), digest.hex().as_str()[..12]);
    }
}
