//! Reads from `/proc` which directories a suspended persistent worker uses as working directory,
//! has open, or watches with inotify. The process would lose these if staging deleted and recreated
//! them. Runs in the sandbox's init.

use std::fs::{self, File};
use std::io::{BufRead as _, BufReader};
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use crate::OpenFolders;

/// The most inodes that are reported.
const MAX_INODES: usize = 1 << 16;

/// Adds the directories of one process. `process` is its `/proc/PID`.
pub(super) fn add(open: &mut OpenFolders, process: &Path) {
    add_target(open, &process.join("cwd"));
    for descriptor in fs::read_dir(process.join("fd")).into_iter().flatten().flatten() {
        let link = descriptor.path();
        if fs::read_link(&link).is_ok_and(|target| target == Path::new("anon_inode:inotify")) {
            add_watches(open, &process.join("fdinfo").join(descriptor.file_name()));
        } else {
            add_target(open, &link);
        }
    }
}

fn add_target(open: &mut OpenFolders, link: &Path) {
    if let Some(folder) = fs::metadata(link).ok().filter(fs::Metadata::is_dir) {
        insert(open, folder.ino());
    }
}

/// Each watch is a line with the field `ino:HEX` (proc_pid_fdinfo(5)).
fn add_watches(open: &mut OpenFolders, fdinfo: &Path) {
    let Ok(file) = File::open(fdinfo) else { return };
    for line in BufReader::new(file).lines().map_while(Result::ok) {
        let Some(fields) = line.strip_prefix("inotify ") else { continue };
        open.has_watches = true;
        let inode = fields.split(' ').find_map(|field| field.strip_prefix("ino:"));
        if let Some(inode) = inode.and_then(|hex| u64::from_str_radix(hex, 16).ok()) {
            insert(open, inode);
        }
    }
}

fn insert(open: &mut OpenFolders, inode: u64) {
    if open.inodes.len() < MAX_INODES {
        open.inodes.insert(inode);
    }
}
