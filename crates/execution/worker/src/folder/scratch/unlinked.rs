//! Measures the files that an action has deleted but keeps open, which no folder lists. pytest
//! captures a test's output in such a file. Without `/proc`, none are found. All functions block.

use std::{
    collections::HashMap,
    fs,
    os::unix::{ffi::OsStrExt as _, fs::MetadataExt as _},
    path::{Path, PathBuf},
};

use crate::folder::parts::FolderPart;

/// A device and an inode number.
type FileId = (u64, u64);

/// The processes below this worker that have unlinked files.
pub(super) struct UnlinkedFiles(Vec<Holder>);

struct Holder {
    /// The process's `/tmp`, which identifies its action in a sandbox.
    temporary: Option<FileId>,
    /// Identifies its action without a sandbox.
    working_directory: PathBuf,
    /// The allocated bytes of each file.
    files: Vec<(FileId, u64)>,
}

impl UnlinkedFiles {
    pub(super) fn find() -> Self {
        Self(descendants().into_iter().filter_map(Holder::of).collect())
    }

    /// The space that the action with `folder` takes in this way.
    pub(super) fn bytes_of(&self, folder: &Path) -> u64 {
        let owns = |holder: &&Holder| {
            holder.working_directory.starts_with(folder)
                || holder.temporary.is_some()
                    && holder.temporary == id(&folder.join(FolderPart::Temporary.name()))
        };
        let files: HashMap<_, _> =
            self.0.iter().filter(owns).flat_map(|it| it.files.clone()).collect();
        files.values().sum()
    }
}

impl Holder {
    fn of(pid: u32) -> Option<Self> {
        let process = PathBuf::from(format!("/proc/{pid}"));
        let descriptors = fs::read_dir(process.join("fd")).ok()?.flatten();
        let files: Vec<_> = descriptors.filter_map(|it| unlinked_file(&it.path())).collect();
        (!files.is_empty()).then(|| Self {
            temporary: id(&process.join("root/tmp")),
            working_directory: fs::read_link(process.join("cwd")).unwrap_or_default(),
            files,
        })
    }
}

fn unlinked_file(descriptor: &Path) -> Option<(FileId, u64)> {
    let target = fs::read_link(descriptor).ok()?;
    let name = target.as_os_str().as_bytes().strip_suffix(b" (deleted)")?;
    let is_in_memory = name.starts_with(b"/memfd:") || name.starts_with(b"/dev/");
    let file = fs::metadata(descriptor).ok().filter(|it| it.nlink() == 0 && !is_in_memory)?;
    Some(((file.dev(), file.ino()), file.blocks().saturating_mul(512)))
}

fn id(path: &Path) -> Option<FileId> {
    fs::metadata(path).ok().map(|it| (it.dev(), it.ino()))
}

fn descendants() -> Vec<u32> {
    let mut children = HashMap::<_, Vec<_>>::new();
    let names = fs::read_dir("/proc").into_iter().flatten().flatten();
    for pid in names.filter_map(|it| it.file_name().to_str()?.parse().ok()) {
        children.entry(parent_of(pid)).or_default().push(pid);
    }
    let mut found = Vec::new();
    let mut pending = vec![std::process::id()];
    while let Some(parent) = pending.pop() {
        let below = children.remove(&Some(parent)).unwrap_or_default();
        found.extend(&below);
        pending.extend(below);
    }
    found
}

fn parent_of(pid: u32) -> Option<u32> {
    // The line is `PID (NAME) STATE PARENT ...`, and the name may contain anything.
    let stat = fs::read(format!("/proc/{pid}/stat")).ok()?;
    String::from_utf8_lossy(&stat).rsplit_once(") ")?.1.split(' ').nth(1)?.parse().ok()
}
