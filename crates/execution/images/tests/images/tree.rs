//! `FlatTree`: what layers do to each other, and that none reaches outside the tree.

use std::{
    assert_matches, fs,
    os::unix::fs::MetadataExt as _,
    path::{Path, PathBuf},
};

use bbb_images::{FlatTree, TreeError, TreeLimits};
use proptest::prelude::*;

use crate::layer::layer;

const LIMITS: TreeLimits = TreeLimits { bytes: 1 << 20, entries: 100 };

struct Rig {
    tree: FlatTree,
    root: PathBuf,
    outside: tempfile::TempDir,
}

impl Rig {
    fn new() -> Self {
        let outside = tempfile::tempdir().unwrap();
        let root = outside.path().join("root");
        Self { tree: FlatTree::create(&root, LIMITS, Ok).unwrap(), root, outside }
    }

    /// Applies layers that are separated by `|`, with entries that are separated by spaces.
    fn with(layers: &str) -> Result<Self, TreeError> {
        let mut rig = Self::new();
        layers
            .split('|')
            .try_for_each(|entries| rig.tree.apply(&*layer(entries.split_whitespace())))?;
        Ok(rig)
    }

    fn read(&self, path: &str) -> String {
        fs::read_to_string(self.root.join(path)).unwrap()
    }
}

/// The entries below `folder`, in the notation of [`layer`].
fn list(folder: &Path, prefix: &str) -> Vec<String> {
    let mut lines = Vec::new();
    for entry in fs::read_dir(folder).unwrap().map(Result::unwrap) {
        let name = format!("{prefix}{}", entry.file_name().display());
        let kind = entry.file_type().unwrap();
        if kind.is_dir() {
            lines.extend(list(&entry.path(), &format!("{name}/")));
            lines.push(format!("{name}/"));
        } else if kind.is_symlink() {
            lines.push(format!("{name}->{}", fs::read_link(entry.path()).unwrap().display()));
        } else {
            assert!(kind.is_file(), "{name}");
            lines.push(format!("{name}={}", fs::read_to_string(entry.path()).unwrap()));
        }
    }
    lines.sort();
    lines
}

#[test]
fn layers_change_those_below_as_the_specification_says() {
    let cases = [
        ("a=1 b=1 | .wh.a", "b=1"),
        ("a=1 | a=2 .wh.a", "a=2"),
        ("d/a=1 d/e/b=1 | .wh.d", ""),
        ("d/a=1 d/e/b=1 | d/new=2 d/e/ d/.wh..wh..opq d/newer=2", "d/ d/e/ d/new=2 d/newer=2"),
        ("a=1 | b=>a | a=3", "a=3 b=1"),
        ("a=1 | a/ a/b=2", "a/ a/b=2"),
        ("a/b=1 | a=2", "a=2"),
        ("usr/bin/ bin->usr/bin | bin/x=2", "bin->usr/bin usr/ usr/bin/ usr/bin/x=2"),
        ("usr/lib/ lib->/usr/lib | lib/x=2", "lib->/usr/lib usr/ usr/lib/ usr/lib/x=2"),
        ("usr/lib/ lib->usr/lib | lib/ lib/x=2", "lib/ lib/x=2 usr/ usr/lib/"),
        ("a=1 | | | a! b! c=>b", ""),
        ("./a=1 /b=1 ../../c=1", "a=1 b=1 c=1"),
        ("a=1 | a*3 b=2", "a=\0\0\0 b=2"),
        ("| .wh.absent absent/.wh.too", ""),
    ];
    for (layers, expected) in cases {
        assert_eq!(list(&Rig::with(layers).unwrap().root, "").join(" "), expected, "{layers}");
    }
}

#[test]
fn everything_is_the_nodes_own_and_usable() {
    let rig = Rig::with("d/ d/a=1").unwrap();
    let [folder, file] = ["d", "d/a"].map(|path| fs::metadata(rig.root.join(path)).unwrap());
    assert_eq!([folder.mode() & 0o7777, file.mode() & 0o7777], [0o700, 0o600]);
    assert_eq!([folder.mtime(), file.mtime()], [1, 1]);
    assert_eq!(file.uid(), rustix::process::geteuid().as_raw());
}

#[test]
fn finishing_adds_mount_points_localhost_and_the_user() {
    let mut rig =
        Rig::with("build->/.folders/0 proc=1 etc/passwd=build:x:7:7 etc/hosts->/nowhere").unwrap();
    rig.tree.finish().unwrap();
    for name in ["build", "dev", "proc", "sys", "tmp", "var/tmp"] {
        assert!(fs::symlink_metadata(rig.root.join(name)).unwrap().is_dir(), "{name}");
    }
    assert!(rig.read("etc/hosts").starts_with("127.0.0.1\tlocalhost\n"));
    let passwd = "build:x:7:7\nroot:x:0:0::/:/bin/sh\nbuild1000:x:1000:1000::/build:/bin/sh\n";
    assert_eq!(rig.read("etc/passwd"), passwd);
}

#[test]
fn broken_and_oversized_layers_are_refused_with_the_cause() {
    let refusal = |tar: &[u8]| Rig::new().tree.apply(tar).unwrap_err();
    let broken = [
        (layer(["a=>absent"]), "which does not exist"),
        (layer(["d/", "a=>d"]), "which is a folder"),
        (layer(["a->a", "a/b=1"]), "loop of symlinks"),
    ];
    for (tar, cause) in broken {
        let error = refusal(&tar);
        assert_matches!(&error, TreeError::Broken(why) if why.contains(cause), "{error}");
    }
    let large = layer([format!("a={}", "x".repeat(600_000))]);
    assert_matches!(refusal(&large[..5000]), TreeError::Broken(_));
    assert_matches!(refusal(&[b'x'; 2000]), TreeError::Broken(_));
    assert_matches!(
        refusal(&layer((0..101).map(|n| format!("{n}=")))),
        TreeError::LimitExceeded(_)
    );
    let mut rig = Rig::new();
    rig.tree.apply(&*large).unwrap();
    // A replaced file no longer counts.
    rig.tree.apply(&*large).unwrap();
    let more = rig.tree.apply(&*layer([format!("b={}", "x".repeat(600_000))]));
    assert_matches!(more, Err(TreeError::TooManyBytes(_)));
}

#[test]
fn a_sparse_file_counts_with_its_full_size() {
    let large = Rig::with("a*2000000").err();
    assert_matches!(large, Some(TreeError::TooManyBytes(_)));
    // Each file fits and replaces the one before, so only their sum bounds the writing.
    let many = Rig::with(&"a*600000 ".repeat(10)).err();
    assert_matches!(many, Some(TreeError::LimitExceeded(_)));
}

fn entry() -> impl Strategy<Value = String> {
    let name = prop::sample::select(
        &["a", "etc", "..", "secret", ".wh.secret", ".wh..wh..opq", ".wh...", "OUTSIDE"][..],
    );
    let path = prop::collection::vec(name, 1..4).prop_map(|names| names.join("/"));
    let kind = prop::sample::select(&["/", "!", "=", "->", "->", "=>"][..]);
    (path.clone(), kind, path).prop_map(|(path, kind, other)| match kind {
        "/" | "!" => format!("{path}{kind}"),
        _ => format!("{path}{kind}{other}"),
    })
}

proptest! {
    #[test]
    fn no_layer_reaches_outside(layers in prop::collection::vec(prop::collection::vec(entry(), 0..6), 1..4)) {
        let mut rig = Rig::new();
        let outside = rig.outside.path().to_owned();
        fs::write(outside.join("secret"), "kept").unwrap();
        let place = |entry: &String| entry.replacen("OUTSIDE", outside.to_str().unwrap(), 1);
        let applied = layers.iter().try_for_each(|entries| rig.tree.apply(&*layer(entries.iter().map(place).filter(|it| it.len() < 100))));
        let finished = applied.and_then(|()| rig.tree.finish());
        prop_assert!(!matches!(finished, Err(TreeError::Fault(_))), "{finished:?}");
        let mut found = list(&outside, "");
        found.retain(|line| !line.starts_with("root/") || line.ends_with("kept"));
        prop_assert_eq!(found, ["secret=kept"]);
    }
}
