//! Finds the `bazel_dep`s of `MODULE.bazel`, and what the file registers.
//!
//! The command adds no dependency. Any version of its choice could break a workspace with a strict
//! `--lockfile_mode` or `--check_direct_dependencies`.

use std::{collections::BTreeMap, path::Path};

use bbb_textfile::{Starlark, StarlarkCall};

use super::files::UserFile;
use crate::bazelrc::BazelOptions;

const FILE: &str = "MODULE.bazel";
/// The usual modules for a hermetic C++ toolchain.
const COMPILERS: [&str; 5] = [
    "gcc_toolchain",
    "hermetic_cc_toolchain",
    "llvm",
    "toolchains_llvm",
    "toolchains_llvm_bootstrapped",
];
/// Bounds the work on files that include each other.
const MAX_FILES: usize = 256;

/// The direct dependencies of a workspace.
pub(super) struct BazelModules {
    /// Whether `file` is `MODULE.bazel`. With `WORKSPACE`, Bazel defines `platforms` and `rules_cc`
    /// itself.
    pub(super) is_enabled: bool,
    pub(super) file: UserFile,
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

    /// A dependency that brings a C++ compiler.
    pub(super) fn with_a_compiler(&self) -> Option<&'static str> {
        COMPILERS.into_iter().find(|it| self.repositories.contains_key(*it))
    }

    /// The name by which BUILD files know a module, if they can see it.
    pub(super) fn repository<'a>(&'a self, module: &'a str) -> Option<&'a str> {
        if self.is_enabled {
            self.repositories.get(module).map(String::as_str)
        } else {
            Some(module)
        }
    }
}
