//! Finds the `bazel_dep`s of `MODULE.bazel`, and adds `platforms` and `rules_cc` if the BUILD file
//! that `setup bazel --image` generates needs them. Also finds what the file registers.
//!
//! It reads calls whose arguments are string literals, and evaluates nothing.

use std::{collections::BTreeMap, path::Path};

use super::files::{FileEdit, UserFile};

pub(super) const PLATFORMS: &str = "platforms";
pub(super) const RULES_CC: &str = "rules_cc";
/// Bazel takes the highest version that any module asks for. An old `rules_cc` thus leaves the
/// workspace's rules as they are. `platforms` has only constraints, so it gets the version for
/// which Bazel 9.0 prints no warning.
const VERSIONS: [(&str, &str); 2] = [(PLATFORMS, "1.0.0"), (RULES_CC, "0.0.9")];
const FILE: &str = "MODULE.bazel";
/// Bounds the work on files that include each other.
const MAX_FILES: usize = 256;

/// The direct dependencies of a workspace.
pub(super) struct BazelModules {
    /// `MODULE.bazel`, or `None` if there is only a `WORKSPACE`. Bazel then defines `platforms` and
    /// `rules_cc` itself, so nothing is added.
    file: Option<UserFile>,
    /// The name of each module's repository.
    repositories: BTreeMap<String, String>,
    /// The labels in `register_toolchains`. A label does not tell the toolchain's language.
    pub(super) toolchains: Vec<String>,
    /// The labels in `register_execution_platforms`.
    pub(super) execution_platforms: Vec<String>,
}

impl BazelModules {
    pub(super) fn read(root: &Path) -> anyhow::Result<Self> {
        let file = root.join(FILE).exists().then(|| UserFile::read(root, FILE)).transpose()?;
        let mut repositories = BTreeMap::new();
        let mut toolchains = Vec::new();
        let mut execution_platforms = Vec::new();
        let mut pending = Vec::from_iter(file.as_ref().map(UserFile::text));
        let mut files = 1;
        while let Some(text) = pending.pop() {
            let tokens = tokens(&text);
            for call in calls(&tokens, "bazel_dep") {
                let Some(name) = argument(call, "name").and_then(unquoted) else { continue };
                // With `repo_name = None`, the workspace cannot see the module.
                if let Some(repository) = argument(call, "repo_name").map_or(Some(name), unquoted) {
                    let repository = if repository.is_empty() { name } else { repository };
                    repositories.insert(name.to_owned(), repository.to_owned());
                }
            }
            let labels = |function| {
                calls(&tokens, function).flatten().filter_map(|it| unquoted(it)).map(str::to_owned)
            };
            toolchains.extend(labels("register_toolchains"));
            execution_platforms.extend(labels("register_execution_platforms"));
            for label in calls(&tokens, "include").filter_map(|it| unquoted(it.first()?)) {
                files += 1;
                anyhow::ensure!(
                    files <= MAX_FILES,
                    "{FILE} includes more than {MAX_FILES} files, or itself"
                );
                pending.push(
                    UserFile::read(root, label.replace(':', "/").trim_start_matches('/'))?.text(),
                );
            }
        }
        Ok(Self { file, repositories, toolchains, execution_platforms })
    }

    /// The name by which BUILD files know a module.
    pub(super) fn repository<'a>(&'a self, module: &'a str) -> &'a str {
        self.repositories.get(module).map_or(module, String::as_str)
    }

    pub(super) fn add_missing(&self, has_toolchain: bool) -> Option<FileEdit<'_>> {
        let needed = VERSIONS.iter().filter(|(name, _)| has_toolchain || *name != RULES_CC);
        let missing = needed.filter(|(name, _)| !self.repositories.contains_key(*name));
        let lines = Vec::from_iter(missing.map(|(name, version)| {
            format!("bazel_dep(name = \"{name}\", version = \"{version}\")\n")
        }));
        self.file.as_ref().filter(|_| !lines.is_empty()).map(|it| it.with_appended(lines.concat()))
    }
}

/// Splits Starlark into names, strings with their quotes, and single characters. Drops comments and
/// spaces.
fn tokens(mut text: &str) -> Vec<&str> {
    let is_name = |it: char| it.is_alphanumeric() || it == '_' || it == '.';
    let mut all = Vec::new();
    while let Some(first) = text.chars().next() {
        let len = match first {
            '#' => text.find('\n'),
            '"' | '\'' => string_len(text),
            _ if is_name(first) => text.find(|it| !is_name(it)),
            _ => Some(first.len_utf8()),
        };
        let (token, rest) = text.split_at(len.unwrap_or(text.len()));
        if first != '#' && !first.is_whitespace() {
            all.push(token);
        }
        text = rest;
    }
    all
}

/// The length of the string literal with which `text` begins, if it is closed.
fn string_len(text: &str) -> Option<usize> {
    let quote = ["\"\"\"", "'''", "\"", "'"].into_iter().find(|it| text.starts_with(it))?;
    let mut characters = text.char_indices().skip(quote.len());
    loop {
        match characters.next()? {
            (_, '\\') => _ = characters.next(),
            (at, _) if text[at..].starts_with(quote) => return Some(at + quote.len()),
            _ => {}
        }
    }
}

/// The tokens between the parentheses of each call of `function`.
fn calls<'a>(tokens: &'a [&'a str], function: &str) -> impl Iterator<Item = &'a [&'a str]> {
    tokens.split(|it| *it == ")").filter_map(move |part| {
        part.windows(2).position(|it| it == [function, "("]).map(|at| &part[at + 2..])
    })
}

fn argument<'a>(call: &[&'a str], name: &str) -> Option<&'a str> {
    call.windows(3).find(|it| it[..2] == [name, "="]).map(|it| it[2])
}

fn unquoted(token: &str) -> Option<&str> {
    token.starts_with(['"', '\'']).then(|| token.trim_matches(['"', '\'']))
}
