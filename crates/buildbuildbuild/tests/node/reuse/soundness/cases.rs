//! Random trees, and commands that look at them in many ways. There are few names, so that both
//! meet often.

use std::collections::BTreeMap;

use rand::{RngExt as _, rngs::StdRng, seq::IndexedRandom as _};

const NAMES: [&str; 3] = ["a", "b", "c"];
const MAX_DEPTH: usize = 2;

/// These change nothing. `$p` is a random path. No output depends on the order of a listing.
const LOOKS: [&str; 16] = [
    "cat $p",
    "./$p",
    "(. ./$p)",
    "test -e $p",
    "test -d $p",
    "test -x $p",
    "test -s $p -a -f $p",
    "stat -c '%F %a %Y' $p",
    "stat -L -c '%a %Y' $p",
    "readlink $p",
    // GNU readlink never ends on a link like `a -> a/b`.
    "test -e $p && readlink -f $p",
    "ls -A $p",
    "echo $p/* ?",
    "find $p -type l | sort",
    "(cd $p && cat /proc/self/cwd/a ../b)",
    "ln -s $PWD/$p /tmp/link && cat /tmp/link",
];

/// These may change the tree, and so the times of its directories. `$q` is another path, and `$o` a
/// declared output.
const CHANGES: [&str; 13] = [
    "rmdir $p",
    "mkdir $p",
    "rm $p",
    "rm -r $p",
    "(set -C; echo new >$p)",
    "echo more >>$p; cat $p",
    "mv $p moved; cat moved moved/a",
    "mv -T $p $q",
    "ln $p linked; cat linked",
    // A copy of a directory into itself would depend on the order of its listing.
    "cp -R $p /tmp/copy; rm -rf $o; cp -R /tmp/copy $o",
    "echo made >$o",
    "rm -rf $o; ln -s $PWD/$p $o",
    "rm -rf ${o%/*}; ln -s $PWD/$p ${o%/*}",
];

#[derive(Clone, Debug)]
pub(super) struct Case {
    pub(super) root: Input,
    pub(super) script: String,
    pub(super) output: String,
}

#[derive(Clone, Debug)]
pub(super) struct Input {
    pub(super) content: Content,
    pub(super) mode: Option<u32>,
    pub(super) mtime: Option<i64>,
}

#[derive(Clone, Debug)]
pub(super) enum Content {
    File { text: &'static str, is_executable: bool },
    Symlink(String),
    Directory(BTreeMap<&'static str, Input>),
}

fn pick<T: Copy>(dice: &mut StdRng, among: &[T]) -> T {
    *among.choose(dice).unwrap()
}

fn path(dice: &mut StdRng) -> String {
    let length = pick(dice, &[1, 1, 2, 2, 3]);
    (0..length).map(|_| pick(dice, &NAMES)).collect::<Vec<_>>().join("/")
}

impl Case {
    pub(super) fn random(dice: &mut StdRng) -> Self {
        let output = if dice.random_bool(0.4) { path(dice) } else { "out".to_owned() };
        let mut steps: Vec<_> = (0..dice.random_range(1..4)).map(|_| pick(dice, &LOOKS)).collect();
        steps.extend(dice.random_bool(0.5).then(|| pick(dice, &CHANGES)));
        let step = |step| format!("p={} q={}; {step}; echo $?\n", path(dice), path(dice));
        let script = format!("exec 2>/dev/null; o={output}\n")
            + &steps.into_iter().map(step).collect::<String>();
        Self { root: Input::directory(dice, 0), script, output }
    }

    pub(super) fn edited(&self, dice: &mut StdRng) -> Self {
        let mut edited = self.clone();
        edited.root.edit(dice, 0);
        edited
    }
}

impl Input {
    fn random(dice: &mut StdRng, depth: usize) -> Self {
        let content = match dice.random_range(0..10) {
            0..4 if depth <= MAX_DEPTH => return Self::directory(dice, depth),
            0..8 => Content::file(dice),
            _ => Content::symlink(dice),
        };
        Self::with_properties(dice, content)
    }

    fn directory(dice: &mut StdRng, depth: usize) -> Self {
        let entry = |name| dice.random_bool(0.7).then(|| (name, Self::random(dice, depth + 1)));
        let entries = NAMES.into_iter().filter_map(entry).collect();
        Self::with_properties(dice, Content::Directory(entries))
    }

    fn with_properties(dice: &mut StdRng, content: Content) -> Self {
        let mode = dice.random_bool(0.2).then(|| pick(dice, &[0o700, 0o750]));
        Self { content, mode, mtime: dice.random_bool(0.2).then(|| dice.random_range(1..3)) }
    }

    /// Changes this input, or one below it.
    fn edit(&mut self, dice: &mut StdRng, depth: usize) {
        let name = pick(dice, &NAMES);
        match (&mut self.content, dice.random_range(0..10)) {
            (content, 0..2) => *self = Self::with_properties(dice, content.clone()),
            (Content::Directory(entries), 2) => _ = entries.remove(name),
            (Content::Directory(entries), choice) => match entries.get_mut(name) {
                Some(entry) if choice > 3 => entry.edit(dice, depth + 1),
                _ => _ = entries.insert(name, Self::random(dice, depth + 1)),
            },
            (content @ Content::File { .. }, _) => *content = Content::file(dice),
            (content, _) => *content = Content::symlink(dice),
        }
    }
}

impl Content {
    fn file(dice: &mut StdRng) -> Self {
        Self::File { text: pick(dice, &["", "echo 1\n", "echo 2\n"]), is_executable: dice.random() }
    }

    fn symlink(dice: &mut StdRng) -> Self {
        Self::Symlink(format!("{}{}", pick(dice, &["", "", "/build/"]), path(dice)))
    }
}
