//! Remembers the digests of a checkout's files between calls, as git's index does, so that only
//! changed files are read. The file is a sorted list of records, and may be deleted at any time.

use std::{
    fs,
    path::{Path, PathBuf},
    time::SystemTime,
};

use bbb_digest::{Digest, Function};
use bbb_git::{Member, ObjectFormat, ObjectId};
use rustix::fs::Stat;

use super::state_file;

/// The name in the checkout's git folder.
const FILE_NAME: &str = "bbb-digests-v2";

/// A file that has changed this recently could change again without a new time, because file
/// systems round their times by up to two seconds.
const RACY_SECONDS: i64 = 2;

const STAMP_BYTES: usize = 56;
const HASH_BYTES: usize = 32;
const RECORD_BYTES: usize = STAMP_BYTES + 2 * HASH_BYTES;

/// A file's stamp, followed by its [`Hashes`].
pub(super) type Record = [u8; RECORD_BYTES];

/// The names of a file's content in the cache and in git.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Hashes {
    pub(super) digest: Digest,
    pub(super) blob: ObjectId,
}

/// The metadata that changes with a file's content. No program can set the `ctime`.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) struct Stamp {
    bytes: [u8; STAMP_BYTES],
    pub(super) size_bytes: u64,
    changed_at_seconds: i64,
}

pub(super) struct KnownDigests {
    path: PathBuf,
    records: Vec<u8>,
    format: ObjectFormat,
    opened_at_seconds: i64,
}

impl Stamp {
    pub(super) fn of(stat: &Stat) -> Self {
        let fields: [i128; STAMP_BYTES / 8] = [
            stat.st_ino.into(),
            stat.st_dev.into(),
            stat.st_size.into(),
            stat.st_mtime.into(),
            stat.st_mtime_nsec.into(),
            stat.st_ctime.into(),
            stat.st_ctime_nsec.into(),
        ];
        let mut bytes = [0; STAMP_BYTES];
        bytes.copy_from_slice(fields.map(|field| (field as u64).to_be_bytes()).as_flattened());
        Self { bytes, size_bytes: stat.st_size.cast_unsigned(), changed_at_seconds: stat.st_ctime }
    }

    /// The stamp of a bundle, which changes with the line or the stamp of any member.
    pub(super) fn of_bundle<'a>(members: impl Iterator<Item = (Member<'a>, &'a Self)>) -> Self {
        let (mut text, mut size_bytes, mut changed_at_seconds) = (Vec::new(), 0, i64::MIN);
        for (member, stamp) in members {
            let start = text.len();
            member.write_line(&mut text);
            size_bytes += (text.len() - start) as u64 + member.size_bytes;
            text.extend(stamp.bytes);
            changed_at_seconds = changed_at_seconds.max(stamp.changed_at_seconds);
        }
        // No file has a `ctime` with so many nanoseconds.
        let mut bytes = [u8::MAX; STAMP_BYTES];
        bytes[..HASH_BYTES].copy_from_slice(Digest::of(Function::Sha256, &text).hash());
        Self { bytes, size_bytes, changed_at_seconds }
    }
}

impl KnownDigests {
    /// Call it before any file is looked at.
    pub(super) fn read(git_folder: &Path, format: ObjectFormat) -> Self {
        let path = git_folder.join(FILE_NAME);
        let now = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default();
        let records = fs::read(&path).unwrap_or_default();
        Self { path, records, format, opened_at_seconds: now.as_secs().cast_signed() }
    }

    pub(super) fn get(&self, stamp: &Stamp) -> Option<Hashes> {
        let records = self.records.as_chunks::<RECORD_BYTES>().0;
        let index = records.binary_search_by(|it| it[..STAMP_BYTES].cmp(&stamp.bytes)).ok()?;
        let (digest, blob) = records[index][STAMP_BYTES..].split_at(HASH_BYTES);
        Some(Hashes {
            digest: Digest::from_raw(Function::Sha256, digest, stamp.size_bytes).ok()?,
            blob: ObjectId::from_bytes(&blob[..self.format.hash_bytes()])?,
        })
    }

    /// `None` if the stamp cannot be trusted yet.
    pub(super) fn record(&self, stamp: &Stamp, hashes: Hashes) -> Option<Record> {
        let mut record = [0; RECORD_BYTES];
        let bytes = stamp.bytes.iter().chain(hashes.digest.hash()).chain(hashes.blob.as_bytes());
        record.iter_mut().zip(bytes).for_each(|(place, byte)| *place = *byte);
        (stamp.changed_at_seconds + RACY_SECONDS < self.opened_at_seconds).then_some(record)
    }

    /// Keeps only these records. A failure costs the next call some time, and nothing else.
    pub(super) fn replace(self, mut records: Vec<Record>) {
        records.sort_unstable();
        let _read_only = state_file::replace_synced(&self.path, records.as_flattened());
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn only_a_recorded_stamp_has_a_digest(ids: Vec<u8>, asked: u8, junk: Vec<u8>) {
            let folder = tempfile::tempdir().unwrap();
            let stamp = |id| Stamp { bytes: [id; STAMP_BYTES], size_bytes: 1, changed_at_seconds: 0 };
            let digest = |id| Hashes { digest: Digest::of(Function::Sha256, &[id]), blob: ObjectFormat::Sha1.blob_id(&[id]) };
            fs::write(folder.path().join(FILE_NAME), junk).unwrap();
            let known = KnownDigests::read(folder.path(), ObjectFormat::Sha1);
            prop_assert_eq!(known.get(&stamp(asked)), None);
            let recent = Stamp { changed_at_seconds: known.opened_at_seconds - 1, ..stamp(asked) };
            prop_assert_eq!(known.record(&recent, digest(asked)), None);
            let records = ids.iter().filter_map(|id| known.record(&stamp(*id), digest(*id))).collect();
            known.replace(records);
            let found = KnownDigests::read(folder.path(), ObjectFormat::Sha1).get(&stamp(asked));
            prop_assert_eq!(found, ids.contains(&asked).then(|| digest(asked)));
        }
    }
}
