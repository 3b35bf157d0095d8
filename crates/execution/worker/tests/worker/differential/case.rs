//! Random input trees and scripts, derived from a seed.
//!
//! Names and contents come from small pools, so that steps hit existing files and files have
//! duplicates. No path or symlink target contains `..` or starts with `/`: the reference run has no
//! sandbox.

use std::{collections::BTreeMap, ops::Range};

use rand::{RngExt as _, SeedableRng as _, rngs::StdRng};

const NAMES: [&str; 7] = ["a", "A", "b.h", "with space", "-n", "ü", ".wh.a"];

/// On both sides of the sizes at which the store and staging change their method.
const SIZES: [usize; 6] = [0, 1, 1, 5000, 70_000, 140_000];

/// How many similar trees a seed gives. Later ones are staged as layers above the first.
const VARIANTS: usize = 3;

const STEPS: usize = 12;

/// `$a` and `$b` are random paths, `$new` is an unused name. No step depends on directory order or
/// on being root.
const COMMANDS: &[&str] = &[
    r#"echo $new >"$a""#,
    r#"echo $new >>"$a""#,
    r#"printf patch 1<>"$a""#,
    r#"truncate -s 100000 "$a""#,
    r#"sed -i 1s/^/$new/ "$a""#,
    r#"cksum <"$a""#,
    r#"ls -A "$a" >&3"#,
    r#"rm -r "$a""#,
    r#"rmdir "$a""#,
    r#"rm -rf "$a" && mkdir "$a" && echo $new >"$a/a""#,
    r#"rm -rf "$a" && echo $new >"$a""#,
    r#"mkdir -p "$a/$new""#,
    r#"mv "$a" $new"#,
    r#"test -f "$a" && mv -f "$a" "$b""#,
    r#"cp -f "$a" "$b""#,
    r#"cp -a "$a" $new"#,
    r#"ln -sfn "$a" "$b""#,
    r#"test -f "$a" && ln -L "$a" $new && echo linked >>$new; rm $new"#,
    r#"chmod 750 "$a""#,
    r#"test -f "$a" && chmod 600 "$a""#,
    r#"touch -h "$a""#,
    r#"test "$a" -ef "$b""#,
    r#"tar --sort=name --owner=0 --group=0 --numeric-owner --mtime=@0 -cf - . | cksum"#,
    r#"seq 20000 >&3"#,
    r#"echo $new >/dev/stdout"#,
];

pub(super) type Directory = BTreeMap<&'static str, Node>;

#[derive(Clone, Debug)]
pub(super) enum Node {
    File { byte: u8, len: usize, is_executable: bool },
    Symlink(&'static str),
    Directory(Directory),
}

/// One action.
#[derive(Debug)]
pub(super) struct Case {
    pub(super) inputs: Directory,
    /// Lines of shell.
    pub(super) steps: Vec<String>,
    ending: &'static str,
}

impl Case {
    pub(super) fn variants(seed: u64) -> Vec<Self> {
        let rng = &mut StdRng::seed_from_u64(seed);
        let mut inputs = directory(rng, 2);
        let variant = |_| {
            mutate(rng, &mut inputs);
            let steps = (0..STEPS).map(|number| step(rng, &inputs, number)).collect();
            let ending = pick(rng, &["exit 0", "exit 0", "exit 0", "exit 3", "kill -TERM $$"]);
            Self { inputs: inputs.clone(), steps, ending }
        };
        (0..VARIANTS).map(variant).collect()
    }

    /// Lists the inputs, runs the steps, and lists the files that still have the time of inputs.
    pub(super) fn script(&self) -> String {
        format!(
            "exec 3>&2; find . -printf '%p %y %m %l\\n' | sort; find . -printf '%T@\\n' | uniq | wc -l\n{}\n\
             find . ! -type d ! -newermt 2021-01-01 | sort; {}",
            self.steps.join("\n"),
            self.ending
        )
    }
}

/// The seeds in `BBB_SEARCH_SEEDS`, or else `default`.
pub(super) fn seeds(default: Range<u64>) -> Range<u64> {
    let Ok(range) = std::env::var("BBB_SEARCH_SEEDS") else { return default };
    let (start, end) = range.split_once("..").unwrap();
    start.parse().unwrap()..end.parse().unwrap()
}

fn pick<T: Copy>(rng: &mut StdRng, from: &[T]) -> T {
    from[rng.random_range(0..from.len())]
}

fn directory(rng: &mut StdRng, depth: u32) -> Directory {
    let entries = rng.random_range(3 * depth..10);
    (0..entries).map(|_| (pick(rng, &NAMES), node(rng, depth))).collect()
}

fn node(rng: &mut StdRng, depth: u32) -> Node {
    match rng.random_range(0..8) {
        0 => Node::Symlink(pick(rng, &NAMES)),
        1..4 if depth > 0 => Node::Directory(directory(rng, depth - 1)),
        _ => Node::File {
            byte: pick(rng, b"xy"),
            len: pick(rng, &SIZES),
            is_executable: rng.random_bool(0.25),
        },
    }
}

/// Removes, adds or replaces one node.
fn mutate(rng: &mut StdRng, directory: &mut Directory) {
    let name = pick(rng, &NAMES);
    match directory.get_mut(name) {
        Some(Node::Directory(below)) if rng.random_bool(0.7) => mutate(rng, below),
        Some(_) if rng.random_bool(0.3) => drop(directory.remove(name)),
        _ => drop(directory.insert(name, node(rng, 1))),
    }
}

fn path(rng: &mut StdRng, directory: &Directory) -> String {
    let mut names: Vec<_> = directory.keys().copied().collect();
    names.push(pick(rng, &NAMES));
    let name = pick(rng, &names);
    match directory.get(name) {
        Some(Node::Directory(below)) if rng.random_bool(0.7) => {
            format!("{name}/{}", path(rng, below))
        }
        _ => name.to_owned(),
    }
}

/// Error messages are dropped because some contain random names; the exit code of each step is
/// printed.
fn step(rng: &mut StdRng, inputs: &Directory, number: usize) -> String {
    let [a, b] = [(); 2].map(|()| path(rng, inputs));
    let command = pick(rng, COMMANDS);
    format!("a='./{a}' b='./{b}' new=new{number}; {{ {command}; }} 2>/dev/null; echo {number}: $?")
}
