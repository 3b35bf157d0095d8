//! Tests of tree, text and action diffs and of the masking of secrets, on a real disk store.

use std::sync::Arc;

use bbb_digest::{Digest, Function};
use bbb_disk::{Disk, DiskSettings};
use bbb_lifecycle::TaskGroup;
use bbb_reapi::{Command, ToProto as _, proto::reapi};
use bbb_rows::ConflictRow;
use bbb_store::{ActionResult, Cas, Encoding, Source, SourceContent};
use prost::Message as _;

use crate::mask::Masker;
use crate::text_diff::diff_blobs;
use crate::tree_diff::diff_entries;
use crate::{LineKind, TextDiff, compare_actions, conflict_files, diff_text, diff_trees, outputs};

struct TestCas {
    cas: Arc<dyn Cas>,
    _tasks: TaskGroup,
    _folder: tempfile::TempDir,
}

impl TestCas {
    fn new() -> Self {
        let folder = tempfile::tempdir().unwrap();
        let tasks = TaskGroup::new("disk");
        let disk = Disk::open(DiskSettings::new(folder.path(), 64 << 20), &tasks).unwrap();
        Self { cas: disk.cas(&Default::default()), _tasks: tasks, _folder: folder }
    }

    async fn put(&self, data: Vec<u8>) -> Digest {
        let digest = Digest::of(Function::Sha256, &data);
        let source =
            Source { encoding: Encoding::Identity, content: SourceContent::Bytes(data.into()) };
        self.cas.put(digest, source).await.unwrap();
        digest
    }

    async fn leaf(&self, content: &str) -> reapi::Directory {
        let digest = Some(self.put(content.into()).await.to_proto());
        let files = vec![reapi::FileNode { name: "file".into(), digest, ..Default::default() }];
        reapi::Directory { files, ..Default::default() }
    }
}

fn parent(child: &reapi::Directory, names: &[&str]) -> reapi::Directory {
    let digest = Some(Digest::of(Function::Sha256, &child.encode_to_vec()).to_proto());
    let node = |name: &&str| reapi::DirectoryNode { name: (*name).into(), digest: digest.clone() };
    reapi::Directory { directories: names.iter().map(node).collect(), ..Default::default() }
}

#[tokio::test]
async fn stops_early_in_trees_with_a_billion_changed_files() {
    let store = TestCas::new();
    let mut roots = Vec::new();
    for content in ["old", "new"] {
        let mut directory = store.leaf(content).await;
        for _ in 0..30 {
            store.put(directory.encode_to_vec()).await;
            directory = parent(&directory, &["a", "b"]);
        }
        roots.push(store.put(directory.encode_to_vec()).await);
    }
    let diff = diff_trees(&*store.cas, &Arc::default(), roots[0], roots[1]).await.unwrap();
    assert_eq!((diff.changes.len(), diff.truncated), (100, true));
    assert_eq!(diff.changes[0].path, "a/".repeat(30) + "file");
    assert_eq!(diff.changes.iter().filter(|change| change.text.is_some()).count(), 10);

    let absent = Digest::of(Function::Sha256, b"absent");
    assert_eq!(
        diff_trees(&*store.cas, &Arc::default(), absent, roots[1]).await.unwrap().changes[0].path,
        "."
    );
}

#[tokio::test]
async fn finds_the_file_that_differs_inside_an_output_directory() {
    let store = TestCas::new();
    let mut trees = Vec::new();
    for content in ["old", "new"] {
        let leaf = store.leaf(content).await;
        let tree = reapi::Tree { root: Some(parent(&leaf, &["sub"])), children: vec![leaf] };
        trees.push(store.put(tree.encode_to_vec()).await);
    }
    let result = |tree: Digest| {
        let directory = reapi::OutputDirectory {
            path: "out".into(),
            tree_digest: Some(tree.to_proto()),
            ..Default::default()
        };
        ActionResult { output_directories: vec![directory], ..Default::default() }
    };
    let [before, after] = [0, 1].map(|side| outputs(Function::Sha256, &result(trees[side])));
    let diff = diff_entries(&*store.cas, &Arc::default(), before, after).await.unwrap();
    assert_eq!(diff.to_string(), "\nout/sub/file changed\n  @ line 1\n  - old\n  + new\n");
    let conflict = ConflictRow {
        digest_function: "sha256".into(),
        paths: "out/".into(),
        first_digests: trees[0].to_string(),
        second_digests: trees[1].to_string(),
        ..Default::default()
    };
    assert_eq!(conflict_files(&*store.cas, &Arc::default(), &conflict).await.unwrap(), diff);
}

#[tokio::test]
async fn says_why_a_file_has_no_text_diff() {
    let store = TestCas::new();
    let text = store.put("text".into()).await;
    for (other, expected) in [
        (store.put(vec![0, 1]).await, TextDiff::Binary),
        (Digest::of(Function::Sha256, b"absent"), TextDiff::Missing),
        (Digest::of(Function::Sha256, &vec![b'a'; 2 << 20]), TextDiff::TooLarge),
    ] {
        assert_eq!(
            diff_blobs(&*store.cas, &Arc::default(), text, other).await.unwrap().0,
            expected
        );
    }
}

#[test]
fn cuts_long_diffs_and_long_lines() {
    let lines = diff_text("", &("€".repeat(1000) + "\n").repeat(300));
    assert_eq!((lines.len(), lines[200].kind), (201, LineKind::Header));
    assert!(lines[1].text.ends_with("€…"));
}

#[test]
fn masks_secrets_in_variables_and_arguments() {
    let variable =
        reapi::command::EnvironmentVariable { name: "Npm_Auth".into(), value: "planted!".into() };
    let command = reapi::Command {
        arguments: vec!["sh".into()],
        environment_variables: vec![variable],
        ..Default::default()
    };
    let command = Command::decode(&command.encode_to_vec()).unwrap();
    let patterns = vec!["corp-[0-9]+".parse().unwrap()];
    let rules = Arc::new(bbb_build_events::Redaction { patterns, ..Default::default() });
    let masker = Masker::new(&[&command], &rules);
    for (name, value) in
        [("GITHUB_PAT", "abcdefghij"), ("A", "corp-1"), ("B", &format!("ghp_{}", "a".repeat(36)))]
    {
        assert_eq!(masker.variable(name, value), "<redacted>", "{name}");
    }
    assert_eq!(masker.variable("Npm_Auth", "planted"), "<redacted>");
    for (name, value) in
        [("PATH", "/bin:/opt/python@3/bin"), ("PWD", "/proc/self/cwd"), ("USERNAME", "dev1")]
    {
        assert_eq!(masker.variable(name, value), value);
    }
    assert_eq!(masker.property("registry-username", "dev1"), "<redacted>");
    for (arguments, expected) in [
        ("echo planted!", "echo <redacted>"),
        ("--api-key=x|next", "--api-key=<redacted>|next"),
        ("--password|x|next", "--password|<redacted>|next"),
        ("GH_TOKEN='x y' make", "GH_TOKEN=<redacted> make"),
        ("-H|Authorization: Basic eA==", "-H|Authorization: <redacted>"),
        ("https://ci:x@host/a", "https://host/a"),
        ("echo corp-1", "echo <redacted>"),
        ("cc|-c|token.c|-o|token|key.o", "cc|-c|token.c|-o|token|key.o"),
    ] {
        let arguments: Vec<_> = arguments.split('|').map(String::from).collect();
        assert_eq!(masker.arguments(&arguments).join("|"), expected);
    }
}

#[tokio::test]
async fn says_what_is_invisible_in_a_changed_file() {
    let store = TestCas::new();
    for (before, after, expected) in [
        (
            "a\nend\n",
            "a\nend",
            "lost its final newline\n  @ line 1\n    a\n  - end\n  + end  [no newline at the end of the file]",
        ),
        (
            "end",
            "end\n",
            "gained a final newline\n  @ line 1\n  - end  [no newline at the end of the file]\n  + end",
        ),
        (
            "a\n",
            "a\r\n",
            "changed only in its line endings\n  @ line 1\n  - a  [LF]\n  + a  [CRLF]",
        ),
        ("a\r\n", "b\r\n", "changed\n  @ line 1\n  - a\n  + b"),
        (
            "a\n",
            "a  \n",
            "changed only in trailing whitespace\n  @ line 1\n  - a\n  + a    [2 trailing spaces]",
        ),
        ("a\n", "b\t\n", "changed\n  @ line 1\n  - a\n  + b\t  [ends with \"\\t\"]"),
        ("\ta\n", "  a\n", "changed only in whitespace\n  @ line 1\n  - \ta\n  +   a"),
        (
            "a\n",
            "\u{feff}a\n",
            "gained a byte order mark\n  @ line 1\n  - a\n  + \u{feff}a  [byte order mark]",
        ),
        ("a\n\n", "a\n", "changed\n  @ line 1\n    a\n  - "),
    ] {
        let before = store.put(store.leaf(before).await.encode_to_vec()).await;
        let after = store.put(store.leaf(after).await.encode_to_vec()).await;
        let diff = diff_trees(&*store.cas, &Arc::default(), before, after).await.unwrap();
        assert_eq!(diff.to_string(), format!("\nfile {expected}\n"));
    }
}

#[tokio::test]
async fn masks_secrets_in_changed_lines() {
    let store = TestCas::new();
    let before = store.put(store.leaf("API_TOKEN=old\n").await.encode_to_vec()).await;
    let after = store.put(store.leaf("API_TOKEN=new\n").await.encode_to_vec()).await;
    let diff = diff_trees(&*store.cas, &Arc::default(), before, after).await.unwrap();
    assert!(
        diff.to_string().ends_with("  - API_TOKEN=<redacted>\n  + API_TOKEN=<redacted>\n"),
        "{diff}"
    );
}

#[tokio::test]
async fn masks_a_value_of_several_lines_and_one_at_the_cut_of_a_line() {
    let store = TestCas::new();
    for (start, between) in [(String::new(), "\n"), ("x".repeat(1992), "-")] {
        let values = ["old", "new"].map(|age| format!("made-up-{age}{between}made-up-rest"));
        let before = store.put(format!("{start}{}\n", values[0]).into()).await;
        let after = store.put(format!("{start}{}\n", values[1]).into()).await;
        let variables = values.map(|value| ("DB_PASSWORD".to_owned(), value));
        let rules = Arc::<bbb_build_events::Redaction>::default().with_variables(&variables);
        let (diff, _) = diff_blobs(&*store.cas, &rules, before, after).await.unwrap();
        let text = format!("{diff:?}");
        assert!(text.contains("Added") && !text.contains("made-up"), "{text}");
    }
}

#[tokio::test]
async fn names_a_new_executable_bit_beside_a_changed_content() {
    let store = TestCas::new();
    let mut after = store.leaf("new").await;
    after.files[0].is_executable = true;
    let before = store.put(store.leaf("old").await.encode_to_vec()).await;
    let diff =
        diff_trees(&*store.cas, &Arc::default(), before, store.put(after.encode_to_vec()).await)
            .await;
    assert_eq!(diff.unwrap().changes[0].verb(), "changed and became executable");
}

#[tokio::test]
async fn names_changed_options_but_none_of_their_values() {
    let store = TestCas::new();
    let action = async |arguments: &str| {
        let arguments = arguments.split(' ').map(String::from).collect();
        let command = reapi::Command { arguments, ..Default::default() };
        let action = reapi::Action {
            command_digest: Some(store.put(command.encode_to_vec()).await.to_proto()),
            input_root_digest: Some(Digest::empty(Function::Sha256).to_proto()),
            ..Default::default()
        };
        store.put(action.encode_to_vec()).await
    };
    let before = action("cc -O0 -DKEY=1 a.c").await;
    for (arguments, expected) in [
        ("cc -O2 -DKEY=1 a.c", "the option -O0 was removed; the option -O2 was added"),
        ("cc -O0 -DKEY=planted a.c", "the option -DKEY changed"),
        ("cc -O0 -DKEY=1 -I/home/planted a.c", "the command changed"),
        ("cc -DKEY=1 -O0 a.c", "the command changed"),
        ("cc -O2 -DKEY=1 b.c", "the command changed"),
    ] {
        let after = action(arguments).await;
        let changes = compare_actions(&*store.cas, &Arc::default(), before, after).await.unwrap();
        let clauses: Vec<_> = changes.settings.iter().map(|cause| cause.clause()).collect();
        assert_eq!(clauses.join("; "), expected);
    }
}
