//! Builds the `stat` attributes that the FUSE layer reports for inputs. They match those of staged
//! inputs, so that a command sees no difference.

use std::{
    fs::Metadata,
    os::unix::fs::MetadataExt as _,
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use bbb_disk::input_mode;
use bbb_reapi::NodeProperties;
use bbb_sandbox_api::User;
use bbb_staging::{DIRECTORY_MODE, InputFile};
use fuser::{FileAttr, FileType, INodeNo};

/// The unit of `st_blocks`.
const SECTOR_BYTES: u64 = 512;

/// The staged file may still be empty, so the size, mode and time are the declared ones.
pub(crate) fn of_file(input: &InputFile, staged: &Metadata) -> FileAttr {
    let file = input.declared();
    let size = file.digest.size_bytes();
    FileAttr {
        kind: FileType::RegularFile,
        perm: file.properties.unix_mode.unwrap_or(input_mode(file.is_executable)) as u16,
        size,
        blocks: size.next_multiple_of(staged.blksize().max(SECTOR_BYTES)) / SECTOR_BYTES,
        ..of_directory(file.properties, input.modified(), staged)
    }
}

/// The inode number is the staged one, because listings take theirs from the layers below.
pub(crate) fn of_directory(
    properties: NodeProperties,
    modified: SystemTime,
    staged: &Metadata,
) -> FileAttr {
    let changed = Duration::new(staged.ctime().unsigned_abs(), staged.ctime_nsec() as u32);
    FileAttr {
        ino: INodeNo(staged.ino()),
        size: staged.size(),
        blocks: staged.blocks(),
        blksize: staged.blksize() as u32,
        atime: modified,
        mtime: modified,
        ctime: UNIX_EPOCH + changed,
        perm: properties.unix_mode.unwrap_or(DIRECTORY_MODE) as u16,
        ..ROOT
    }
}

/// The attributes of the layer's root. No command sees them, because the root of an overlay is that
/// of its upper layer.
pub(crate) const ROOT: FileAttr = FileAttr {
    ino: INodeNo::ROOT,
    size: 0,
    blocks: 0,
    atime: UNIX_EPOCH,
    mtime: UNIX_EPOCH,
    ctime: UNIX_EPOCH,
    crtime: UNIX_EPOCH,
    kind: FileType::Directory,
    perm: DIRECTORY_MODE as u16,
    nlink: 1,
    uid: User::DEFAULT.uid,
    gid: User::DEFAULT.gid,
    rdev: 0,
    blksize: 4096,
    flags: 0,
};
