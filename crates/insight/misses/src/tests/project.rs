//! A small C project in a user's checkout, and the true causes of each action that it builds.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::atomic::{AtomicU64, Ordering};

use crate::request::hash;

const BIN: &str = "bazel-out/k8-fastbuild/bin";
pub(super) const SOURCES: [&str; 10] = [
    "lib/version.txt",
    "lib/h0.h",
    "lib/h1.h",
    "lib/h2.h",
    "src/c0.c",
    "src/c1.c",
    "src/c2.c",
    "src/c3.c",
    "src/c4.c",
    "src/c5.c",
];

/// Makes each edit differ from all others.
static EDITS: AtomicU64 = AtomicU64::new(1);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Edit {
    Code,
    /// It does not change the outputs of the actions that read the file.
    Comment,
}

/// An action. Its one output depends on the first line of each input.
pub(super) struct Step {
    pub(super) mnemonic: &'static str,
    pub(super) output: String,
    pub(super) inputs: Vec<String>,
}

/// A step with the contents that it reads and writes in one build.
#[derive(Clone, PartialEq, Eq)]
pub(super) struct Spawn {
    pub(super) inputs: BTreeMap<String, String>,
    pub(super) variables: BTreeMap<String, String>,
    pub(super) content: String,
}

#[derive(Clone)]
pub(super) struct Checkout {
    pub(super) user: String,
    pub(super) branch: String,
    pub(super) repo: &'static str,
    pub(super) folder: &'static str,
    /// The version of the workers' compiler, which only the content of an object shows.
    pub(super) compiler: &'static str,
    files: BTreeMap<String, String>,
    variables: BTreeMap<String, String>,
    /// The client does not request these again. By output.
    pub(super) up_to_date: HashMap<String, Spawn>,
}

/// In the order in which they can run: a generated header, six objects, two programs and an archive
/// of both.
pub(super) fn steps() -> Vec<Step> {
    let generated = |name: &str| format!("{BIN}/{name}");
    let step =
        |mnemonic, output: &str, inputs| Step { mnemonic, output: generated(output), inputs };
    let mut steps = vec![step("Genrule", "lib/version.h", vec!["lib/version.txt".into()])];
    for n in 0..6 {
        let mut inputs = vec![format!("src/c{n}.c"), format!("lib/h{}.h", n % 3)];
        inputs.extend([2, 3].contains(&n).then(|| generated("lib/version.h")));
        steps.push(step("Compile", &format!("src/c{n}.o"), inputs));
    }
    for (name, objects) in [("a", 0..3), ("b", 3..6)] {
        steps.push(step(
            "Link",
            name,
            objects.map(|n| generated(&format!("src/c{n}.o"))).collect(),
        ));
    }
    steps.push(step("Archive", "all.tar", vec![generated("a"), generated("b")]));
    steps
}

impl Checkout {
    pub(super) fn new(user: &str, branch: &str) -> Self {
        Self {
            user: user.into(),
            branch: branch.into(),
            repo: "",
            folder: "app",
            compiler: "",
            files: SOURCES.iter().map(|&path| (path.into(), format!("{path}\n"))).collect(),
            variables: BTreeMap::new(),
            up_to_date: HashMap::new(),
        }
    }

    pub(super) fn edit(&mut self, path: &str, edit: Edit) {
        let line = format!("edit {}\n", EDITS.fetch_add(1, Ordering::Relaxed));
        let content = self.files.get_mut(path).unwrap();
        content.insert_str(if edit == Edit::Code { 0 } else { content.len() }, &line);
    }

    pub(super) fn set_variable(&mut self, name: &str, value: &str) {
        self.variables.insert(name.into(), value.into());
    }

    /// Takes the sources of another checkout.
    pub(super) fn reset_to(&mut self, other: &Self) {
        self.files.clone_from(&other.files);
    }

    pub(super) fn clean(&mut self) {
        self.up_to_date.clear();
    }

    /// What each step would read and write now, by output.
    pub(super) fn spawns(&self) -> HashMap<String, Spawn> {
        let mut files = self.files.clone();
        let mut spawns = HashMap::new();
        for Step { mnemonic, output, inputs } in steps() {
            let inputs: BTreeMap<_, _> =
                inputs.iter().map(|path| (path.clone(), files[path].clone())).collect();
            let code: Vec<_> = inputs.values().map(|content| content.lines().next()).collect();
            let compiler = if mnemonic == "Compile" { self.compiler } else { "" };
            let content = format!("{output} {}{compiler}\n", hash(code));
            files.insert(output.clone(), content.clone());
            spawns.insert(output, Spawn { inputs, variables: self.variables.clone(), content });
        }
        spawns
    }
}

/// The sources and variables whose change reaches the step of `output`.
pub(super) fn true_causes(
    before: &HashMap<String, Spawn>,
    after: &HashMap<String, Spawn>,
    output: &str,
) -> BTreeSet<String> {
    let differing = |of: fn(&Spawn) -> &BTreeMap<String, String>| {
        let (old, new) = (of(&before[output]), of(&after[output]));
        old.keys().chain(new.keys()).filter(move |&name| old.get(name) != new.get(name)).cloned()
    };
    let mut causes: BTreeSet<_> = differing(|spawn| &spawn.variables).collect();
    for path in differing(|spawn| &spawn.inputs) {
        if after.contains_key(&path) {
            causes.extend(true_causes(before, after, &path));
        } else {
            causes.insert(path);
        }
    }
    causes
}
