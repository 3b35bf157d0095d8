//! Finds the `bazel_dep`s of `MODULE.bazel`, and adds `platforms` and `rules_cc` if the BUILD file
//! that `setup bazel --image` generates needs them. Also finds what the file registers.

use std::{collections::BTreeMap, path::Path};

use bbb_textfile::{Starlark, StarlarkCall};

use super::files::{FileEdit, UserFile};
use crate::bazelrc::BazelOptions;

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
    /// Whether `file` is `MODULE.bazel`. With `WORKSPACE`, Bazel defines `platforms` and `rules_cc`
    /// itself.
    pub(super) is_enabled: bool,
    file: UserFile,
    /// The name of each module's repository.
    repositories: BTreeMap<String, String>,
    /// The labels in `register_toolchains`. A label does not tell the toolchain's language.
    pub(super) toolchains: Vec<String>,
    /// The labels in `register_execution_platforms`.
    pub(super) execution_platforms: Vec<String>,
}

impl BazelModules {
    pub(super) fn read(root: &Path, config: &str, options: &BazelOptions) -> anyhow::Result<Self> {
        let exists = |name: &&str| root.join(name).is_file();
        let is_off = options.last("enable_bzlmod").is_some() && !options.is_on("enable_bzlmod");
        let legacy = ["WORKSPACE.bazel", "WORKSPACE"].into_iter().find(exists);
        let legacy = legacy.filter(|_| is_off || !exists(&FILE));
        let is_enabled = legacy.is_none();
        let file = UserFile::read(root, legacy.unwrap_or(FILE), config)?;
        let mut repositories = BTreeMap::new();
        let mut toolchains = Vec::new();
        let mut execution_platforms = Vec::new();
        let mut pending = Vec::from_iter(is_enabled.then(|| file.text()));
        let mut files = 1;
        while let Some(text) = pending.pop() {
            let source = Starlark::new(&text);
            for call in source.calls("bazel_dep") {
                let Some(name) = call.string("name") else { continue };
                // With `repo_name = None`, the workspace cannot see the module.
                if let Some(repository) = call.string("repo_name") {
                    let repository = if repository.is_empty() { name } else { repository };
                    repositories.insert(name.to_owned(), repository.to_owned());
                }
            }
            let labels = |function| {
                source.calls(function).flat_map(StarlarkCall::strings).map(str::to_owned)
            };
            toolchains.extend(labels("register_toolchains"));
            execution_platforms.extend(labels("register_execution_platforms"));
            for label in labels("include") {
                files += 1;
                anyhow::ensure!(
                    files <= MAX_FILES,
                    "{FILE} includes more than {MAX_FILES} files, or itself"
                );
                pending.push(
                    UserFile::read(root, label.replace(':', "/").trim_start_matches('/'), config)?
                        .text(),
                );
            }
        }
        Ok(Self { is_enabled, file, repositories, toolchains, execution_platforms })
    }

    pub(super) fn has(&self, module: &str) -> bool {
        self.repositories.contains_key(module)
    }

    /// The name by which BUILD files know a module.
    pub(super) fn repository<'a>(&'a self, module: &'a str) -> &'a str {
        self.repositories.get(module).map_or(module, String::as_str)
    }

    /// Adds the missing modules, and the lines that define the toolchain's repositories.
    pub(super) fn edit(&self, toolchain: Option<String>) -> FileEdit<'_> {
        let has_toolchain = toolchain.is_some();
        let needed = VERSIONS.iter().filter(|(name, _)| has_toolchain || *name != RULES_CC);
        let missing = needed.filter(|(name, _)| self.is_enabled && !self.has(name));
        let lines = Vec::from_iter(missing.map(|(name, version)| {
            format!("bazel_dep(name = \"{name}\", version = \"{version}\")\n")
        }));
        self.file.with_block(toolchain).adding(lines.concat())
    }
}
