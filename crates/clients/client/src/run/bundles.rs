//! Groups the small files of a folder into bundles, and reads these. `bbb-git` describes a bundle.

use std::{
    fs::File,
    io::{self, Read as _},
    ops::Range,
    path::{Path, PathBuf},
};

use bbb_git::{MAX_BUNDLE_BYTES, Member};
use rustix::fs::{Mode, OFlags};

use crate::remote_cas::MadeBlob;

/// A larger file is a blob of its own.
const MAX_MEMBER_BYTES: u64 = 16 << 10;

/// One name in so many ends its bundle. So a new file in a large folder changes only a few bundles.
const USUAL_MEMBERS: u32 = 64;

/// A bundle that is read when it is uploaded.
#[derive(Debug)]
pub(super) struct UnreadBundle {
    folder: PathBuf,
    /// Each member without its name, and that name.
    members: Vec<(Member<'static>, String)>,
}

/// Divides the positions of a folder's files into groups. Each is a bundle, unless it has only one.
pub(super) fn groups<'a>(files: impl Iterator<Item = Member<'a>>) -> Vec<Vec<usize>> {
    let mut groups = Vec::new();
    let mut current = Vec::new();
    let mut current_bytes = 0;
    for (index, file) in files.enumerate() {
        if file.size_bytes > MAX_MEMBER_BYTES {
            groups.push(vec![index]);
            continue;
        }
        if current_bytes + file.max_bytes() > MAX_BUNDLE_BYTES || begins_bundle(file.name) {
            groups.push(std::mem::take(&mut current));
            current_bytes = 0;
        }
        current.push(index);
        current_bytes += file.max_bytes();
    }
    groups.push(current);
    groups.retain(|group| !group.is_empty());
    groups
}

/// The bundle of `members` of `folder`, and the place of each one's content.
pub(super) fn read(
    folder: &Path,
    members: &[Member<'_>],
) -> io::Result<(Vec<u8>, Vec<Range<usize>>)> {
    let named = |name, error: io::Error| {
        io::Error::new(
            error.kind(),
            format!("cannot read {}: {error}", folder.join(name).display()),
        )
    };
    let opened = File::open(folder).map_err(|error| named("", error))?;
    let mut bundle =
        Vec::with_capacity(members.iter().map(Member::max_bytes).sum::<u64>() as usize);
    let mut places = Vec::with_capacity(members.len());
    for member in members {
        member.write_line(&mut bundle);
        let start = bundle.len();
        append(&opened, member, &mut bundle).map_err(|error| named(member.name, error))?;
        places.push(start..bundle.len());
    }
    Ok((bundle, places))
}

impl UnreadBundle {
    pub(super) fn new(folder: PathBuf, members: &[Member<'_>]) -> Self {
        let owned = |&Member { name, size_bytes, is_executable, modified }| {
            (Member { name: "", size_bytes, is_executable, modified }, name.to_owned())
        };
        Self { folder, members: members.iter().map(owned).collect() }
    }
}

impl MadeBlob for UnreadBundle {
    fn make(&self) -> io::Result<Vec<u8>> {
        let members = self.members.iter().map(|(member, name)| Member { name, ..*member });
        Ok(read(&self.folder, &Vec::from_iter(members))?.0)
    }
}

/// Asks for one byte more, so that a single call of `read` also shows a file that has grown.
fn append(folder: &File, member: &Member<'_>, bundle: &mut Vec<u8>) -> io::Result<()> {
    let flags = OFlags::RDONLY | OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::CLOEXEC;
    let mut file = File::from(rustix::fs::openat(folder, member.name, flags, Mode::empty())?);
    let mut filled = bundle.len();
    let end = bundle.len() + member.size_bytes as usize;
    bundle.resize(end + 1, 0);
    while filled < end
        && let count @ 1.. = file.read(&mut bundle[filled..])?
    {
        filled += count;
    }
    bundle.truncate(end);
    if filled == end { Ok(()) } else { Err(io::Error::other("it has changed meanwhile")) }
}

/// Decides by the FNV-1a hash of the name, which is the same for every client.
fn begins_bundle(name: &str) -> bool {
    let step = |hash: u32, byte| (hash ^ u32::from(byte)).wrapping_mul(0x0100_0193);
    (name.bytes().fold(0x811c_9dc5, step) >> 8).is_multiple_of(USUAL_MEMBERS)
}

#[cfg(test)]
mod tests {
    use std::collections::HashSet;

    use super::*;

    #[test]
    fn a_new_file_in_a_large_folder_changes_few_bundles_and_none_is_too_large() {
        let names = Vec::from_iter((0..5000).map(|number| format!("file-{number:04}.txt")));
        let bundles = |names: &[String]| {
            let member =
                |name| Member { name, size_bytes: 1000, is_executable: false, modified: None };
            let groups = groups(names.iter().map(|name| member(name)));
            assert_eq!(groups.concat(), Vec::from_iter(0..names.len()));
            assert!(
                groups
                    .iter()
                    .all(|it| it.len() as u64 * member(&names[0]).max_bytes() <= MAX_BUNDLE_BYTES)
            );
            HashSet::<_>::from_iter(groups.iter().map(|it| names[it[0]..][..it.len()].concat()))
        };
        let before = bundles(&names[1..]);
        let after = bundles(&names);
        assert!(after.len() < 200 && after.difference(&before).count() <= 4);
    }
}
