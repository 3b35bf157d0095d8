//! Writes git's index, as gitformat-index(5) describes it.

use crate::{Entry, Flags, ObjectFormat};

/// The most that an entry's flags can say of the length of its path.
const MAX_STATED_LENGTH: usize = 0xfff;

/// An entry, and the metadata by which git takes its file for unchanged.
#[derive(Clone, Debug)]
pub struct IndexEntry {
    /// The entry.
    pub entry: Entry,
    /// With the default, git compares the file's content.
    pub stat: FileStat,
}

/// The fields of `stat(2)` as git sees them, each cut to 32 bits.
#[derive(Clone, Copy, Debug, Default)]
pub struct FileStat {
    /// Seconds and nanoseconds.
    pub ctime: [u32; 2],
    /// Seconds and nanoseconds.
    pub mtime: [u32; 2],
    /// The inode number.
    pub inode: u32,
    /// The user and the group.
    pub owner: [u32; 2],
    /// The length.
    pub size_bytes: u32,
}

/// The file `.git/index` with these entries.
pub fn encode_index(format: ObjectFormat, mut entries: Vec<IndexEntry>) -> Vec<u8> {
    entries.sort_by(|IndexEntry { entry: left, .. }, IndexEntry { entry: right, .. }| {
        (&left.path, left.flags.stage).cmp(&(&right.path, right.flags.stage))
    });
    let is_extended = entries.iter().any(|indexed| extended_flags(indexed.entry.flags).is_some());
    let version: u32 = if is_extended { 3 } else { 2 };
    let mut index =
        [*b"DIRC", version.to_be_bytes(), (entries.len() as u32).to_be_bytes()].concat();
    for IndexEntry { entry, stat } in &entries {
        let start = index.len();
        // Git does not compare the device.
        let numbers = [stat.ctime, stat.mtime, [0, stat.inode]].into_iter().flatten();
        let numbers = numbers.chain([entry.mode]).chain(stat.owner).chain([stat.size_bytes]);
        index.extend(numbers.flat_map(u32::to_be_bytes));
        index.extend(entry.object.as_bytes());
        let extended = extended_flags(entry.flags);
        let flags = u16::from(entry.flags.assumes_unchanged) << 15
            | u16::from(extended.is_some()) << 14
            | u16::from(entry.flags.stage & 3) << 12
            | entry.path.len().min(MAX_STATED_LENGTH) as u16;
        index.extend([flags].into_iter().chain(extended).flat_map(u16::to_be_bytes));
        index.extend(entry.path.as_bytes());
        index.resize(start + (index.len() - start + 1).next_multiple_of(8), 0);
    }
    format.seal(index)
}

fn extended_flags(flags: Flags) -> Option<u16> {
    let bits = u16::from(flags.skips_worktree) << 14 | u16::from(flags.intends_to_add) << 13;
    (bits != 0).then_some(bits)
}
