//! Tests of Bazel's compact execution log: differing inputs, damage and limits.

use proptest::prelude::*;

use super::*;

const MEMORY_BYTES: usize = 1 << 20;

fn digest(content: &str) -> Digest {
    Digest::of(Function::Sha256, content.as_bytes())
}

fn digest_message(content: &str) -> proto::Digest {
    proto::Digest { hash: digest(content).hex().to_string(), size_bytes: content.len() as i64 }
}

/// The entries of a log with one action, whose inputs are in nested sets.
fn entries(action: &str, files: &BTreeMap<String, String>) -> Vec<u8> {
    let mut kinds = Vec::new();
    for (path, content) in files {
        let file = proto::File { path: path.clone(), digest: Some(digest_message(content)) };
        // Ids count from 1, so the length is the id of the last entry. 0 is the empty set.
        let previous_set = kinds.len() as u32;
        let set =
            proto::InputSet { input_ids: vec![previous_set + 1], set_ids: vec![previous_set] };
        kinds.extend([proto::EntryKind::File(file), proto::EntryKind::InputSet(set)]);
    }
    let spawn =
        proto::Spawn { input_set_id: kinds.len() as u32, digest: Some(digest_message(action)) };
    kinds.push(proto::EntryKind::Spawn(spawn));
    let entry =
        |(id, kind)| proto::ExecLogEntry { id, kind: Some(kind) }.encode_length_delimited_to_vec();
    (1..).zip(kinds).flat_map(entry).collect()
}

fn read(entries: &[u8], memory_bytes: usize) -> ExecutionLog {
    ExecutionLog::read(&zstd::encode_all(entries, 1).unwrap(), Function::Sha256, memory_bytes)
}

fn changed_paths(before: &ExecutionLog, after: &ExecutionLog) -> Option<Vec<String>> {
    let diff = after.diff_inputs(digest("after"), before, digest("before"))?;
    Some(diff.changes.into_iter().map(|change| change.path).collect())
}

fn files() -> impl Strategy<Value = BTreeMap<String, String>> {
    prop::collection::btree_map("[a-c]/[a-c]", "[xy]", 0..6)
}

proptest! {
    #[test]
    fn names_exactly_the_paths_that_differ(old in files(), new in files()) {
        let mut expected: Vec<_> =
            old.keys().chain(new.keys()).filter(|&path| old.get(path) != new.get(path)).cloned().collect();
        expected.sort();
        expected.dedup();
        let [before, after] =
            [("before", &old), ("after", &new)].map(|(action, files)| read(&entries(action, files), MEMORY_BYTES));
        prop_assert_eq!(changed_paths(&before, &after).unwrap_or_default(), expected);
    }

    #[test]
    fn a_log_that_is_cut_names_no_path(files in files(), at: prop::sample::Index) {
        let before = read(&entries("before", &BTreeMap::new()), MEMORY_BYTES);
        let whole = entries("after", &files);
        prop_assert_eq!(changed_paths(&before, &read(&whole[..at.index(whole.len())], MEMORY_BYTES)), None);
    }

    #[test]
    fn survives_damage(files in files(), at: prop::sample::Index, flip: u8) {
        let mut damaged = entries("after", &files);
        *at.get_mut(&mut damaged) ^= flip;
        let paths = changed_paths(&read(&entries("before", &files), MEMORY_BYTES), &read(&damaged, MEMORY_BYTES));
        prop_assert!(paths.unwrap_or_default().len() <= files.len() + 1);
    }
}

#[test]
fn stops_at_its_memory_limit() {
    let files = (0..10_000).map(|n| (format!("src/{n}.c"), String::new())).collect();
    let log = read(&entries("after", &files), 10_000);
    assert!((10_000..11_000).contains(&log.memory_bytes()), "{}", log.memory_bytes());
}

#[test]
fn reads_entries_whose_length_takes_several_bytes() {
    let before = read(&entries("before", &BTreeMap::new()), MEMORY_BYTES);
    for path in [200, 20_000].map(|length| "a".repeat(length)) {
        let after = read(&entries("after", &[(path.clone(), String::new())].into()), MEMORY_BYTES);
        assert_eq!(changed_paths(&before, &after), Some(vec![path]));
    }
}

#[test]
fn refuses_an_oversized_or_endless_length_before_it_allocates() {
    let mut oversized = Vec::new();
    prost::encode_length_delimiter(MAX_ENTRY_BYTES + 1, &mut oversized).unwrap();
    for prefix in [oversized, vec![0x80; 20]] {
        let mut message = Vec::new();
        let error = read_delimited(&mut &*prefix, &mut message).unwrap_err();
        assert_eq!((error.kind(), message.capacity()), (io::ErrorKind::InvalidData, 0));
    }
}
