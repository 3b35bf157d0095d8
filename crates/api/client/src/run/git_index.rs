//! Writes the index of the runner's repository, in version 2 of gitformat-index(5).
//!
//! Without an index, git would take no file for tracked: `git ls-files` would list nothing, and
//! `git diff --exit-code` would always pass.

use anyhow::Context as _;
use bbb_digest::{Digest, Function};

/// The most that an entry's flags can say of the length of its path.
const MAX_STATED_LENGTH: usize = 0xfff;

/// Encodes the records of `git ls-files -z --stage`. The entries have no times and sizes, so git
/// compares the content of their files.
pub(super) fn encode(records: &str) -> anyhow::Result<Vec<u8>> {
    let records = Vec::from_iter(records.split_terminator('\0'));
    let mut index = [*b"DIRC", 2u32.to_be_bytes(), (records.len() as u32).to_be_bytes()].concat();
    let mut function = Function::Sha1;
    for record in records {
        function = push_entry(&mut index, record).context("git lists a file in an unknown form")?;
    }
    let checksum = Digest::of(function, &index);
    index.extend(checksum.hash());
    Ok(index)
}

/// Reads a record of the form `MODE HASH STAGE\tPATH`, and returns the function of its hash.
fn push_entry(index: &mut Vec<u8>, record: &str) -> Option<Function> {
    let (fields, path) = record.split_once('\t')?;
    let (mode, rest) = fields.split_once(' ')?;
    let (hash, stage) = rest.split_once(' ')?;
    let function = if hash.len() == 64 { Function::Sha256 } else { Function::Sha1 };
    let flags = u16::from(stage.parse::<u8>().ok()? & 3) << 12;
    let start = index.len();
    // Two times, the device and the inode.
    index.extend([0; 24]);
    index.extend(u32::from_str_radix(mode, 8).ok()?.to_be_bytes());
    // The user, the group and the size.
    index.extend([0; 12]);
    index.extend(Digest::parse(function, hash, /* size_bytes */ 1).ok()?.hash());
    index.extend((flags | path.len().min(MAX_STATED_LENGTH) as u16).to_be_bytes());
    index.extend(path.as_bytes());
    index.resize(start + (index.len() - start + 1).next_multiple_of(8), 0);
    Some(function)
}

#[cfg(test)]
mod tests {
    use std::{fs, process::Command};

    use proptest::prelude::*;

    use super::*;

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(16))]
        #[test]
        fn git_lists_the_same_records(
            paths in prop::collection::btree_set("[a-zé \t\n]{1,9}(/[a-z]{4090})?", 1..5),
            mode in "100644|100755|120000|160000",
            (format, digits) in prop_oneof![Just(("sha1", 40)), Just(("sha256", 64))],
            stage in 0..4,
        ) {
            let folder = tempfile::tempdir().unwrap();
            let git = |words: &[&str]| Command::new("git").current_dir(&folder).args(words).output();
            git(&["init", &format!("--object-format={format}")]).unwrap();
            let record = |path| format!("{mode} {} {stage}\t{path}\0", "a1".repeat(digits / 2));
            let records: String = paths.iter().map(record).collect();
            fs::write(folder.path().join(".git/index"), encode(&records).unwrap()).unwrap();
            let listed = git(&["ls-files", "-z", "--stage"]).unwrap().stdout;
            prop_assert_eq!(String::from_utf8(listed).unwrap(), records);
        }
    }
}
