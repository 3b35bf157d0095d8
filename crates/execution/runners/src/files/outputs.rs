//! Copies what a call has named with `--output` to the call's own exec root, where it is collected
//! like the outputs of any action.

use std::{collections::BTreeSet, fs::File, io, iter, path::Path};

use bbb_reapi::{Command, OutputPath};
use bbb_sandbox_api::remove_tree;
use bbb_worker::{parts::FolderPart, untrusted::copy_opened};
use rustix::{
    fs::{Mode, OFlags, ResolveFlags},
    io::Errno,
};

use super::changes::ReturnFolder;

const MAX_OPEN_TRIES: usize = 100;

/// The paths may lead through symlinks such as `bazel-bin`, but not out of the runner's `folder`.
pub(crate) fn copy(folder: &Path, command: &Command, target: &ReturnFolder) -> io::Result<()> {
    let top = File::open(folder)?;
    let mut left_bytes = target.max_bytes;
    let mut copied = BTreeSet::new();
    for path in BTreeSet::from_iter(command.outputs.iter().map(|output| &output.path)) {
        // An output inside another output is copied with that one.
        if iter::successors(path.parent(), OutputPath::parent)
            .any(|parent| copied.contains(&parent))
        {
            continue;
        }
        let source = Path::new(FolderPart::Root.name()).join(path.as_str());
        let source = match open_in_root(&top, &source) {
            Err(Errno::NOENT | Errno::NOTDIR) => continue,
            source => source?,
        };
        let to = target.root.join(path.as_str());
        remove_tree(&to)?;
        // A part of an output must not pass for the whole.
        copy_opened(source, &to, &mut left_bytes, 0).inspect_err(|_| drop(remove_tree(&to)))?;
        copied.insert(path);
    }
    Ok(())
}

/// Opens `path` for reading, and follows its symlinks as if `root` were `/`.
fn open_in_root(root: &File, path: &Path) -> Result<File, Errno> {
    let flags = OFlags::RDONLY | OFlags::NONBLOCK | OFlags::NOCTTY | OFlags::CLOEXEC;
    let open = || rustix::fs::openat2(root, path, flags, Mode::empty(), ResolveFlags::IN_ROOT);
    // A rename or a mount anywhere on the machine makes the kernel give up on a `..`.
    let mut tries = iter::repeat_with(open).take(MAX_OPEN_TRIES);
    let opened = tries.find(|opened| !matches!(opened, Err(Errno::AGAIN)));
    opened.unwrap_or(Err(Errno::AGAIN)).map(File::from)
}
