//! Generates the BUILD file (platform and C++ toolchain) and the `.bazelrc` lines of
//! `setup bazel --image`. Nothing in them depends on the client's machine, so they can be
//! committed.

use std::collections::BTreeMap;

use bbb_digest::InstanceName;
use bbb_platform::names::IMAGE;
use bbb_textfile::BazelrcLine;

use super::{
    modules::{BazelModules, PLATFORMS, RULES_CC},
    probe::{Compiler, Cpu, ImageTools},
};
use crate::bazelrc::BazelOptions;

/// The name for Bazel's `--config`.
pub(super) const CONFIG: &str = "remote";
const REPRODUCIBLE_FLAGS: [&str; 4] = [
    "-Wno-builtin-macro-redefined",
    r#"-D__DATE__="redacted""#,
    r#"-D__TIMESTAMP__="redacted""#,
    r#"-D__TIME__="redacted""#,
];

/// The inputs of the generated files.
pub(super) struct RemoteBuildConfig<'a> {
    pub(super) server: String,
    /// The server as a browser writes it.
    pub(super) origin: String,
    pub(super) instance: &'a InstanceName,
    pub(super) package: &'a str,
    /// The image as the user named it. The properties have its digest.
    pub(super) image: &'a str,
    pub(super) properties: BTreeMap<&'a str, &'a str>,
    pub(super) tools: ImageTools,
}

impl RemoteBuildConfig<'_> {
    /// `own` are the workspace's other lines.
    pub(super) fn bazelrc(&self, own: &[BazelrcLine]) -> String {
        let Self { server, origin, package, .. } = self;
        let platform = format!("//{package}:linux");
        let mut lines = vec![
            // The cache is set too, or Bazel would combine the executor with a cache that another
            // line names.
            format!("--remote_executor={server} --remote_cache={server}"),
            format!("--bes_backend={server} --bes_results_url={origin}/i/"),
            "--incompatible_strict_action_env --jobs=200".to_owned(),
            // The host platform is replaced because it is an execution platform too, whose actions
            // would otherwise run remotely without the image. It is also the default of
            // `--platforms`, which remains the workspace's choice.
            format!("--host_platform={platform} --extra_execution_platforms={platform}"),
            "--noremote_upload_local_results --disk_cache=  # A local action has the image's \
             cache key, but not its tools."
                .to_owned(),
            // This and `--cpu` name the output folders, which are in the key of each action. Fixed
            // values let different clients share results.
            format!("--host_cpu={}", self.tools.cpu.flag),
        ];
        // An execution platform of the workspace would otherwise have the worker's own tools. Bazel
        // may refuse two defaults for one property.
        let has_default = own.iter().flat_map(|it| &it.words).any(|it| it.contains(IMAGE));
        if let Some(image) = self.properties.get(IMAGE).filter(|_| !has_default) {
            lines.push(format!(
                "--remote_default_exec_properties={IMAGE}={image}  # For your own platforms."
            ));
        }
        let own = BazelOptions::with(own, Some(CONFIG.to_owned()));
        // Bazel's default of five retries does not outlast a short fault of the bucket.
        for (flag, default) in [("cpu", self.tools.cpu.flag), ("remote_retries", "15")] {
            if own.last(flag).is_none() {
                lines.push(format!("--{flag}={default}"));
            }
        }
        if !self.instance.is_empty() {
            lines.push(format!(
                "--remote_instance_name={0} --bes_instance_name={0}",
                quoted(self.instance.as_str())
            ));
        }
        if let Some(compiler) = &self.tools.compiler {
            lines.push(format!("--extra_toolchains=//{package}:cc  # Takes precedence over registered C++ toolchains."));
            if compiler.is_clang {
                // The check would need a module map that lists every header of the image.
                lines.push("--features=-layering_check --host_features=-layering_check".to_owned());
            }
        }
        Vec::from_iter(lines.iter().map(|flags| format!("build:{CONFIG} {flags}\n"))).concat()
    }

    pub(super) fn all_properties(&self) -> BTreeMap<&str, &str> {
        let mut properties = self.properties.clone();
        for (name, value) in [("OSFamily", "linux"), ("Arch", self.tools.cpu.property)] {
            if !properties.keys().any(|it| it.eq_ignore_ascii_case(name)) {
                properties.insert(name, value);
            }
        }
        properties
    }

    pub(super) fn build_file(&self, modules: &BazelModules) -> String {
        let cpu = self.tools.cpu;
        let platform = format!(
            include_str!("platform.txt"),
            platforms = modules.repository(PLATFORMS),
            cpu = cpu.constraint,
            image = self.image,
            properties = dict(self.all_properties()),
        );
        match &self.tools.compiler {
            Some(compiler) => with_toolchain(&platform, compiler, cpu, modules),
            None => platform,
        }
    }
}

/// The flags follow those that Bazel gives a local compiler, so that a workspace builds in the same
/// way with both.
fn with_toolchain(platform: &str, compiler: &Compiler, cpu: Cpu, modules: &BazelModules) -> String {
    let library = compiler.library.as_ref().map(|it| format!("-l{it}"));
    let libcxx = (compiler.library.as_deref() == Some("c++")).then_some("-stdlib=libc++");
    format!(
        include_str!("toolchain.txt"),
        rules_cc = modules.repository(RULES_CC),
        platform = platform,
        kind = if compiler.is_clang { "clang" } else { "gcc" },
        cpu = cpu.flag,
        // Bazel rejects a compile that has read other headers, such as another compiler's.
        includes = list(compiler.include_folders.iter().map(String::as_str)),
        cxx_flags = list(compiler.standard_flag.as_deref().into_iter().chain(libcxx)),
        link_flags = list(
            compiler
                .linker_flag
                .as_deref()
                .into_iter()
                .chain(["-Wl,--no-as-needed", "-Wl,-z,relro,-z,now"])
        ),
        link_libs = list(
            ["-Wl,--as-needed"]
                .into_iter()
                .chain(library.as_deref())
                .chain(["-lm", "-Wl,--no-as-needed"])
        ),
        has_start_lib = if compiler.linker_flag.is_some() { "True" } else { "False" },
        tools = dict(compiler.tools.iter().map(|(name, path)| (&**name, &**path))),
        unfiltered_flags =
            list(compiler.path_flag.as_deref().into_iter().chain(REPRODUCIBLE_FLAGS)),
    )
}

/// A string for Starlark or `.bazelrc`.
fn quoted(text: &str) -> String {
    format!("\"{}\"", text.replace('\\', r"\\").replace('"', "\\\"").replace('\n', r"\n"))
}

/// The value of an attribute, laid out as Buildifier does.
fn list<'a>(items: impl Iterator<Item = &'a str>) -> String {
    let items = Vec::from_iter(items.map(quoted));
    format!("[{}]", if items.len() < 2 { items.concat() } else { one_per_line(&items) })
}

fn dict<'a>(entries: impl IntoIterator<Item = (&'a str, &'a str)>) -> String {
    let entry = |(key, value)| format!("{}: {}", quoted(key), quoted(value));
    format!("{{{}}}", one_per_line(&Vec::from_iter(entries.into_iter().map(entry))))
}

fn one_per_line(items: &[String]) -> String {
    format!("\n        {},\n    ", items.join(",\n        "))
}
