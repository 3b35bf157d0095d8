//! Tests of which changes to an input tree a read set notices, and of the history of read sets.

use std::{assert_matches, collections::BTreeMap, sync::Arc};

use bbb_digest::{Digest, Function, InstanceName};
use bbb_reapi::{
    ToProto as _,
    proto::{protobuf, reapi},
};
use bbb_store::{Stores, Subtree, conformance::MemoryCas};
use prost::Message as _;

use super::*;

/// A tree from words: `a/file=content`, `link>target`. The content may be followed by `*` for an
/// executable, `:MODE` or `@MTIME`.
async fn tree(words: &str) -> Arc<Subtree> {
    let blobs = Arc::new(MemoryCas::default());
    let root = directory(&blobs, words.split(' ').collect());
    blobs.stores().trees.subtree(root).await.unwrap()
}

fn directory(blobs: &MemoryCas, words: Vec<&str>) -> Digest {
    let mut message = reapi::Directory::default();
    let mut children = BTreeMap::<_, Vec<_>>::new();
    for word in words {
        if let Some((name, rest)) = word.split_once('/') {
            children.entry(name).or_default().push(rest);
        } else if let Some((name, target)) = word.split_once('>') {
            let (name, target) = (name.into(), target.into());
            message.symlinks.push(reapi::SymlinkNode { name, target, node_properties: None });
        } else {
            message.files.push(file(blobs, word));
        }
    }
    for (name, words) in children {
        let digest = Some(directory(blobs, words).to_proto());
        message.directories.push(reapi::DirectoryNode { name: name.into(), digest });
    }
    blobs.add(message.encode_to_vec())
}

fn file(blobs: &MemoryCas, word: &str) -> reapi::FileNode {
    let parts: Vec<_> = word.split(['=', '*', ':', '@']).collect();
    let after = |sign| word.contains(sign).then(|| parts[2].parse::<i64>().unwrap());
    reapi::FileNode {
        name: parts[0].into(),
        digest: Some(blobs.add(parts[1].to_owned()).to_proto()),
        is_executable: word.contains('*'),
        node_properties: Some(reapi::NodeProperties {
            unix_mode: after(':').map(|mode| protobuf::UInt32Value { value: mode as u32 }),
            mtime: after('@').map(|seconds| protobuf::Timestamp { seconds, nanos: 0 }),
            properties: Vec::new(),
        }),
    }
}

fn read_set(paths: &str, marks: AccessMarks) -> ReadSet {
    let mut set = ReadSet::default();
    paths.split(' ').for_each(|path| set.add(path.split('/'), marks));
    set
}

fn command(action: &[u8]) -> CommandKey {
    CommandKey::of(&InstanceName::default(), Function::Sha256, action)
}

#[tokio::test]
async fn the_fingerprint_changes_exactly_with_what_the_command_could_observe() {
    use AccessMarks as Marks;
    for (path, marks, original, unnoticed, noticed) in [
        ("a", Marks::NONE, "a=1", "a=1 b=1", &["a=2", "a=1*", "a=1:0", "a=1@0", "a>1", "b=1"][..]),
        ("a", Marks::NONE, "a=1@1", "a=1@1 b=1", &["a=1@2"]),
        ("a", Marks::UNREAD, "a=1:4", "a=1:4 b=1", &["a=2:4", "a=1:6"]),
        ("a", Marks::NONE, "a>b", "a>b b=1", &["a>c"]),
        ("d/a", Marks::NONE, "d/b=1", "d/c=1", &["d/a=1", "d/a/b=1", "d=1"]),
        ("d", Marks::LISTED, "d/a=1", "d/a=2*", &["d/b=1", "d/a>1", "d/a/b=1", "d/a=1 d/b=1"]),
        ("d", Marks::MODES, "d/a=1", "d/a=2@1", &["d/a=1*", "d/a=1:4", "d/b=1"]),
        ("d", Marks::OUTPUT, "d/e/a=1", "d/e/a=1 b=1", &["d/e/a=2"]),
    ] {
        let set = read_set(path, marks);
        let fingerprint = async |words| set.fingerprint(&tree(words).await, command(b""), "");
        let expected = fingerprint(original).await;
        assert_eq!(fingerprint(unnoticed).await, expected, "{original} and {unnoticed}");
        for changed in noticed {
            assert_ne!(fingerprint(changed).await, expected, "{original} and {changed}");
        }
    }
}

#[tokio::test]
async fn the_stored_fingerprint_never_changes() {
    let (set, command) = (read_set("d/no", AccessMarks::NONE), command(b""));
    let facts = b"\x03gcc\0\0d\0\0\x01\x01dd\0\0\x02\x02noa";
    let hashed = [b"bbb facts 1\n\x20", command.0.hash(), facts].concat();
    let expected = Digest::of(Function::Sha256, &hashed);
    assert_eq!(set.fingerprint(&tree("d/a=1").await, command, "gcc"), expected.hash());
}

#[tokio::test]
async fn each_kind_of_entry_is_found_by_its_name() {
    let tree = tree("a=1 b=1 k>a l>b d/a=1").await;
    let named = |name| SubtreeEntry::named(&tree, name);
    assert_matches!(named("b"), Some(SubtreeEntry::File(it)) if it.name.as_str() == "b");
    assert_matches!(named("d"), Some(SubtreeEntry::Directory(_)));
    assert!(named("no").is_none());
    let facts = read_set("d l/below no", AccessMarks::NONE).facts(&tree);
    let facts: Vec<_> = facts.into_iter().skip(1).map(|(_, fact)| fact).collect();
    assert_matches!(facts[..], [Fact::Directory(_), Fact::Symlink("b", _), Fact::Absent]);
}

#[tokio::test]
async fn sources_are_the_files_outside_external_repositories() {
    let tree = tree("a=1 d/b=1 external/cc=1 links/l>a").await;
    let has_all = |paths| read_set(paths, AccessMarks::NONE).has_all_sources(&tree);
    assert_eq!(["a d/b", "a d", "a", "d/b"].map(has_all), [true, false, false, false]);
}

fn history<'a>(stores: &'a Stores, scope: Option<&'a str>) -> ReadSetHistory<'a> {
    ReadSetHistory { stores, command: command(b""), function: Function::Sha256, scope }
}

/// Stores actions that have nothing but their different input roots.
fn actions(blobs: &MemoryCas) -> [Digest; 3] {
    [1, 2, 3].map(|root| blobs.add(vec![0x12, 1, root]))
}

fn reading(path: &str) -> Recording {
    Recording {
        command: command(b""),
        input_root: Digest::empty(Function::Sha256),
        reads: read_set(path, AccessMarks::NONE).encode().into(),
        fingerprint: path.into(),
        saw_all_sources: false,
    }
}

#[tokio::test]
async fn an_execution_replaces_the_one_with_its_fingerprint() {
    let blobs = Arc::new(MemoryCas::default());
    let (stores, [first, second, third]) = (blobs.stores(), actions(&blobs));
    let history = history(&stores, None);
    for (action, path) in [(first, "a"), (second, "b"), (third, "a")] {
        history.add(action, &reading(path)).await.unwrap();
    }
    let executions = history.executions().await.unwrap();
    assert_eq!(Vec::from_iter(executions.iter().map(|it| it.action)), [third, second]);
    blobs.remove(executions[0].reads);
    assert!(history.reads(&executions[0]).await.unwrap().is_none());
    blobs.fail_reads();
    assert!(history.reads(&executions[1]).await.is_err());
}

#[tokio::test]
async fn an_action_gets_its_own_read_set_or_the_latest_and_never_that_of_another_scope() {
    let blobs = Arc::new(MemoryCas::default());
    let (stores, [old, latest, new]) = (blobs.stores(), actions(&blobs));
    history(&stores, None).add(old, &reading("old")).await.unwrap();
    history(&stores, None).add(latest, &reading("latest")).await.unwrap();
    history(&stores, Some("pr/1")).add(new, &reading("scoped")).await.unwrap();
    let instance = InstanceName::default();
    for (scope, action, path) in
        [("", old, "old"), ("", new, "latest"), ("pr/1", old, "scoped"), ("pr/2", new, "latest")]
    {
        let set = reads_of(&stores, &instance, scope, action).await.unwrap();
        assert!(set.unwrap().has_looked_at(path), "{scope:?} {path}");
    }
    blobs.remove(old);
    assert!(reads_of(&stores, &instance, "", old).await.unwrap().is_none());
}
