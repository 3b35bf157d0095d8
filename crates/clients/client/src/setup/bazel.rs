//! `setup bazel --image`: gives a workspace a platform, a C++ toolchain and a `--config` for a
//! container image (docs/adr/0103-setup-asks-the-image-for-its-compiler.md). No file changes until
//! all checks have passed.

use std::{env, fs, path::Path};

use anyhow::Context as _;
use bbb_action_diff::Printable;
use bbb_digest::InstanceName;
use bbb_platform::names::IMAGE;
use bbb_textfile::{BazelrcLine, bazelrc_lines};

use super::{
    args::RemoteArgs,
    conflicts::{self, KEEP_TOOLCHAIN},
    files::{BAZELRC, DEFAULT_CONFIG, FileEdit, UserFile, read_package},
    generate::{RemoteBuildConfig, TOOLCHAIN_FILES},
    modules::BazelModules,
    probe,
};
use crate::{
    bazelrc::{BazelOptions, options_in, read_bazelrc},
    image,
    server::ServerArgs,
    warn,
    workspace::root_around,
};

/// Bazel records this flag with each repository, and fetches the repository again if it differs.
const REMOTE_REPOSITORY_RULES: &str = "experimental_repo_remote_exec";

/// The files of a workspace that the command edits.
pub(super) struct WorkspaceFiles {
    build: UserFile,
    toolchain: Vec<UserFile>,
    modules: BazelModules,
    bazelrc: UserFile,
    /// The lines of `.bazelrc` and its imports without the blocks, or why they cannot be read.
    own_lines: Result<Vec<BazelrcLine>, String>,
    has_vendored_repositories: bool,
}

/// Returns the lines, or with `--write` a report of the changes.
pub(super) async fn run(
    image: &str,
    args: &RemoteArgs,
    instance: &InstanceName,
    server: &ServerArgs,
) -> anyhow::Result<String> {
    let here = env::current_dir().context("cannot find the current folder")?;
    let root = root_around(&here).context(
        "no MODULE.bazel or WORKSPACE is in this folder or above it; run this in a Bazel workspace",
    )?;
    let name = &args.config_name;
    let package = args.package();
    // A pull can take minutes, so problems are reported before it. The files are read again after
    // it.
    let files = WorkspaceFiles::read(root, package, name)?;
    let compiler = files.compiler(args.compiler.as_deref(), name)?;
    let connection = server.connect().await?;
    let image = image::with_scheme(image);
    let pinned = image::resolve(&connection, instance, &image, "pin").await?.digest_reference;
    let mut properties = args.properties();
    properties.insert(IMAGE, &pinned);
    let tools = probe::run(&connection, instance, properties.clone(), compiler.as_deref()).await;
    let tools = tools.with_context(|| format!("cannot examine {image}"))?;
    tools.warnings.iter().map(String::as_str).for_each(warn);
    let build = RemoteBuildConfig {
        server: server.address()?.to_string(),
        origin: server.host_and_origin()?.1,
        instance,
        name,
        package,
        fixed_compiler: args.compiler.as_deref(),
        image: &image,
        properties,
        tools,
    };
    let files = WorkspaceFiles::read(root, package, name)?;
    let changes = files.changes(&build);
    for conflict in files.conflicts(&build) {
        warn(&Printable(&conflict).to_string());
    }
    if !connection.headers.is_empty() || server.tls.is_given() {
        warn("the lines contain no credentials or certificates; give Bazel yours in ~/.bazelrc");
    }
    if !args.write {
        return Ok(Vec::from_iter(changes.iter().map(FileEdit::preview)).join("\n"));
    }
    let mut report = vec![format!("Image: {pinned}")];
    if let Some(compiler) = &build.tools.compiler {
        report.push(format!("Compiler: {} ({})", compiler.path, compiler.version));
        // Macros and other modules register toolchains too, which `conflicts` cannot see.
        report.push(format!("It takes precedence over any other; {KEEP_TOOLCHAIN}."));
    }
    for change in &changes {
        report.push(change.write()?);
    }
    Ok(format!("{}\nNow run: bazel test --config={name} //...\n", report.join("\n")))
}

impl WorkspaceFiles {
    pub(super) fn read(root: &Path, package: &str, config: &str) -> anyhow::Result<Self> {
        let folder = root.join(package);
        let name = ["BUILD.bazel", "BUILD"].into_iter().find(|it| folder.join(it).is_file());
        let (build, toolchain) =
            read_package(root, package, config, name.unwrap_or("BUILD.bazel"), &TOOLCHAIN_FILES)?;
        let bazelrc = UserFile::read(root, BAZELRC, config)?;
        let own_lines = lines_outside(&bazelrc.generated_text(), &root.join(BAZELRC));
        let options = BazelOptions::with(own_lines.as_deref().unwrap_or_default(), None);
        let modules = BazelModules::read(root, config, &options)?;
        let has_vendored_repositories = is_vendored(root, own_lines.as_deref().unwrap_or_default());
        Ok(Self { build, toolchain, modules, bazelrc, own_lines, has_vendored_repositories })
    }

    /// The compiler to look for, if the `flag` or the workspace names one.
    pub(super) fn compiler(
        &self,
        flag: Option<&str>,
        config: &str,
    ) -> anyhow::Result<Option<String>> {
        // Such a module may also serve only for a formatter, or for another platform.
        if let (None, Some(module)) = (flag, self.modules.with_a_compiler()) {
            anyhow::bail!(
                "the image's compiler would replace that of {module}, and drop its flags; \
                 {KEEP_TOOLCHAIN}, and --compiler=gcc or --compiler=clang takes the image's"
            );
        }
        Ok(flag.map(str::to_owned).or_else(|| self.compiler_variable(config)))
    }

    /// The `CC` that the workspace gives to builds with `config`.
    fn compiler_variable(&self, config: &str) -> Option<String> {
        let options = BazelOptions::with(self.own_lines.as_ref().ok()?, Some(config.to_owned()));
        options.all("repo_env").iter().rev().find_map(|it| it.strip_prefix("CC=")).map(Into::into)
    }

    /// Warnings about the workspace's choices that the config overrides.
    pub(super) fn conflicts(&self, build: &RemoteBuildConfig<'_>) -> Vec<String> {
        let mut all = match &self.own_lines {
            Ok(own) => conflicts::warnings(own, build),
            Err(why) => vec![format!("cannot tell which of your flags are overridden: {why}")],
        };
        let name = build.name;
        let mut own = self.own_lines.iter().flatten();
        if name != DEFAULT_CONFIG
            && !self.bazelrc.has_block()
            && own.any(|it| it.config.as_deref() == Some(name))
        {
            all.push(format!(
                "your own --config={name} becomes remote; to keep it apart, choose another --config_name"
            ));
        }
        if self.bazelrc.has_block_after_imports() {
            all.push(format!(
                "the block in .bazelrc overrides the `build:{name}` lines of the try-import before \
                 it; if they should win, move that import to the end"
            ));
        }
        if self.has_vendored_repositories && self.switches_remote_repository_rules(build) {
            all.push(format!(
                "the change of --{REMOTE_REPOSITORY_RULES} makes all vendored repositories out of \
                 date, also for local builds; run `bazel vendor` again with the new lines"
            ));
        }
        let toolchains = self.modules.toolchains.join(", ");
        if !toolchains.is_empty() && build.tools.compiler.is_some() {
            all.push(format!(
                "if one of the toolchains that MODULE.bazel registers ({toolchains}) is for C++, the \
                 image's compiler takes precedence over it; in that case, {KEEP_TOOLCHAIN}"
            ));
        }
        if let Some(rules) = self.modules.repository("rules_python")
            && self.modules.is_enabled
            && build.tools.lacks.iter().any(|it| it == "python3")
        {
            all.push(format!(
                "the image has no python3, with which Python programs and tests start even if they \
                 bring an interpreter; add it, or build with \
                 --@{rules}//python/config_settings:bootstrap_impl=script"
            ));
        }
        let platforms = self.modules.execution_platforms.join(", ");
        if !platforms.is_empty() {
            all.push(format!(
                "the image's platform takes precedence over the execution platforms that \
                 MODULE.bazel registers ({platforms}), which get the actions that it does not suit, \
                 such as Bazel 9's tests for your --platforms; they have the image \
                 only with the generated platform in their `parents`"
            ));
        }
        all
    }

    /// Whether the new block turns [`REMOTE_REPOSITORY_RULES`] on or off.
    fn switches_remote_repository_rules(&self, build: &RemoteBuildConfig<'_>) -> bool {
        let own = self.own_lines.as_deref().unwrap_or_default();
        let is_on = |text: &str| {
            let lines = [own, &bazelrc_lines(text)].concat();
            BazelOptions::with(&lines, None).is_on(REMOTE_REPOSITORY_RULES)
        };
        // The block of another config may have the flag too.
        let [before, after] = self.bazelrc.text_around_block();
        is_on(&self.bazelrc.text()) != is_on(&format!("{before}\n{}{after}", build.bazelrc(own)))
    }

    /// `.bazelrc` is last, so that it never names a target that a failed write has left out.
    pub(super) fn changes(&self, build: &RemoteBuildConfig<'_>) -> Vec<FileEdit<'_>> {
        let if_compiler = |text| build.tools.compiler.is_some().then_some(text);
        let mut all = vec![self.build.with_block(Some(build.build_file(&self.modules)))];
        for (file, text) in self.toolchain.iter().zip(build.toolchain_files(&self.modules)) {
            all.push(file.with_block(if_compiler(text)));
        }
        all.push(self.modules.file.with_block(if_compiler(build.repositories(&self.modules))));
        let own = self.own_lines.as_deref().unwrap_or_default();
        all.push(self.bazelrc.with_block(Some(build.bazelrc(own))));
        all.retain(|it| !it.is_empty());
        all
    }
}

/// `--vendor_dir` may be only on the command line, but Bazel marks that folder with a file.
fn is_vendored(root: &Path, own: &[BazelrcLine]) -> bool {
    let mut options = own.iter().flat_map(|it| options_in(&it.words));
    let mut entries = fs::read_dir(root).into_iter().flatten().flatten();
    options.any(|(flag, folder)| flag == "vendor_dir" && !folder.is_empty())
        || entries.any(|it| it.path().join("VENDOR.bazel").is_file())
}

fn lines_outside(block: &str, bazelrc: &Path) -> Result<Vec<BazelrcLine>, String> {
    let mut lines = if bazelrc.exists() { read_bazelrc(bazelrc)? } else { Vec::new() };
    for generated in bazelrc_lines(block) {
        if let Some(at) = lines.iter().position(|it| *it == generated) {
            lines.remove(at);
        }
    }
    Ok(lines)
}
