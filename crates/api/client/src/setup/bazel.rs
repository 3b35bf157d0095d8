//! `setup bazel --image`: gives a workspace a platform, a C++ toolchain and a `--config` for a
//! container image (docs/adr/0103-setup-asks-the-image-for-its-compiler.md). No file changes until
//! all checks have passed.

use std::{collections::BTreeMap, env, fs, path::Path};

use anyhow::Context as _;
use bbb_action_diff::Printable;
use bbb_digest::InstanceName;
use bbb_platform::names::{IMAGE, REGISTRY_PASSWORD, REGISTRY_USERNAME};
use bbb_textfile::{BazelrcLine, bazelrc_lines};

use super::{
    conflicts::{self, KEEP_TOOLCHAIN},
    files::{DEFAULT_CONFIG, FileEdit, UserFile},
    generate::{RemoteBuildConfig, TOOLCHAIN_FILES},
    modules::BazelModules,
    probe,
};
use crate::{
    bazelrc::{BazelOptions, read_bazelrc},
    image,
    server::ServerArgs,
    warn,
    workspace::root_around,
};

/// The flags of `setup` for a build in an image.
#[derive(Clone, Debug, PartialEq, Eq, clap::Args)]
pub(super) struct ImageArgs {
    /// For bazel: pin this container image, and print a platform, a C++ toolchain and
    /// --config=remote for it
    #[arg(long, value_name = "IMAGE")]
    pub(super) image: Option<String>,
    /// Write them into the workspace, and keep its other lines
    #[arg(long, requires = "image")]
    write: bool,
    /// The image's C compiler, like clang or /opt/gcc/bin/gcc, or none for a platform without a C++
    /// toolchain [default: each build's CC, or else the image's CC, gcc or clang]
    #[arg(long, value_name = "PROGRAM", requires = "image")]
    compiler: Option<String>,
    /// A further property of the platform, like Pool=large or Arch=arm64; repeatable
    #[arg(long, value_name = "NAME=VALUE", requires = "image", value_parser = parse_property)]
    platform: Vec<(String, String)>,
    /// The name for Bazel's --config. Configs with other names stay as they are
    #[arg(long = "config_name", value_name = "NAME", requires = "image", default_value = DEFAULT_CONFIG, value_parser = parse_config_name)]
    config_name: String,
    /// The package for the platform and the toolchain, from the workspace's root [default: the
    /// config's name]
    #[arg(long, value_name = "FOLDER", requires = "image", value_parser = parse_package)]
    package: Option<String>,
}

/// The files of a workspace that the command edits.
pub(super) struct WorkspaceFiles {
    build: UserFile,
    toolchain: Vec<UserFile>,
    modules: BazelModules,
    bazelrc: UserFile,
    /// The lines of `.bazelrc` and its imports without the blocks, or why they cannot be read.
    own_lines: Result<Vec<BazelrcLine>, String>,
}

/// Returns the lines, or with `--write` a report of the changes.
pub(super) async fn run(
    image: &str,
    args: &ImageArgs,
    instance: &InstanceName,
    server: &ServerArgs,
) -> anyhow::Result<String> {
    let here = env::current_dir().context("cannot find the current folder")?;
    let root = root_around(&here).context(
        "no MODULE.bazel or WORKSPACE is in this folder or above it; run this in a Bazel workspace",
    )?;
    let name = &args.config_name;
    let package = args.package.as_ref().unwrap_or(name);
    // A pull can take minutes, so problems are reported before it. The files are read again after
    // it.
    let variable = WorkspaceFiles::read(root, package, name)?.compiler_variable(name);
    let compiler = args.compiler.as_deref().or(variable.as_deref());
    let connection = server.connect().await?;
    let image = image::with_scheme(image);
    let pinned = image::resolve(&connection, instance, &image, "pin").await?.digest_reference;
    let mut properties =
        BTreeMap::from_iter(args.platform.iter().map(|(name, value)| (&**name, &**value)));
    properties.insert(IMAGE, &pinned);
    let tools = probe::run(&connection, instance, properties.clone(), compiler).await;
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
        let advice = "choose a new folder with --package";
        anyhow::ensure!(folder.is_dir() || !folder.exists(), "{package} is a file; {advice}");
        let name = ["BUILD.bazel", "BUILD"].into_iter().find(|it| folder.join(it).is_file());
        let read = |name: &str| UserFile::read(root, &format!("{package}/{name}"), config);
        let build = read(name.unwrap_or("BUILD.bazel"))?;
        // A folder with the user's own files is refused: a new BUILD file would take the folder's
        // files out of the globs of the package above.
        let is_used = fs::read_dir(&folder).is_ok_and(|mut entries| entries.next().is_some());
        anyhow::ensure!(
            build.has_block() || !is_used,
            "{package} has files that this command did not write for --config={config}; {advice}"
        );
        let mut toolchain = Vec::new();
        for name in TOOLCHAIN_FILES {
            let file = read(name)?;
            let is_free = file.has_block() || !folder.join(name).exists();
            anyhow::ensure!(is_free, "this command did not write {package}/{name}; {advice}");
            toolchain.push(file);
        }
        let bazelrc = UserFile::read(root, ".bazelrc", config)?;
        let own_lines = lines_outside(&bazelrc.generated_text(), &root.join(".bazelrc"));
        let options = BazelOptions::with(own_lines.as_deref().unwrap_or_default(), None);
        let modules = BazelModules::read(root, config, &options)?;
        Ok(Self { build, toolchain, modules, bazelrc, own_lines })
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
        let toolchains = self.modules.toolchains.join(", ");
        if !toolchains.is_empty() && build.tools.compiler.is_some() {
            all.push(format!(
                "the image's compiler takes precedence over any C++ toolchain among those that \
                 MODULE.bazel registers ({toolchains}); {KEEP_TOOLCHAIN}"
            ));
        }
        if self.modules.has("rules_python") && !build.tools.has_python {
            all.push(format!(
                "the image has no python3, with which Python programs and tests start even if they \
                 bring an interpreter; add it, or build with \
                 --@{}//python/config_settings:bootstrap_impl=script",
                self.modules.repository("rules_python")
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

    /// `.bazelrc` is last, so that it never names a target that a failed write has left out.
    pub(super) fn changes(&self, build: &RemoteBuildConfig<'_>) -> Vec<FileEdit<'_>> {
        let if_compiler = |text| build.tools.compiler.is_some().then_some(text);
        let mut all = vec![self.build.with_block(Some(build.build_file(&self.modules)))];
        for (file, text) in self.toolchain.iter().zip(build.toolchain_files(&self.modules)) {
            all.push(file.with_block(if_compiler(text)));
        }
        all.push(self.modules.edit(if_compiler(build.repositories(&self.modules))));
        let own = self.own_lines.as_deref().unwrap_or_default();
        all.push(self.bazelrc.with_block(Some(build.bazelrc(own))));
        all.retain(|it| !it.is_empty());
        all
    }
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

fn parse_property(text: &str) -> Result<(String, String), &'static str> {
    let (name, value) =
        text.split_once('=').filter(|(name, _)| !name.trim().is_empty()).ok_or("use NAME=VALUE")?;
    match &*name.trim().to_ascii_lowercase() {
        IMAGE => Err("use --image"),
        REGISTRY_USERNAME | REGISTRY_PASSWORD => Err(
            "credentials do not belong in a BUILD file; use --header=x-buildbuddy-platform.NAME=VALUE",
        ),
        _ => Ok((name.trim().to_owned(), value.trim().to_owned())),
    }
}

fn parse_config_name(text: &str) -> Result<String, &'static str> {
    let is_plain = |it: char| it.is_ascii_alphanumeric() || "_-".contains(it);
    (text.starts_with(char::is_alphanumeric) && text.chars().all(is_plain))
        .then(|| text.to_owned())
        .ok_or("use letters, digits, _ and -, like remote-clang")
}

fn parse_package(text: &str) -> Result<String, &'static str> {
    let path =
        text.strip_prefix("//").or(text.strip_prefix("./")).unwrap_or(text).trim_end_matches('/');
    let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || b"._-".contains(&byte);
    let is_name = |name: &str| name.bytes().all(is_plain) && name.bytes().any(|it| it != b'.');
    path.split('/')
        .all(is_name)
        .then(|| path.to_owned())
        .ok_or("use a folder below the workspace's root, like tools/remote")
}
