//! Generates the BUILD file (platform and C++ toolchain) and the `.bazelrc` lines of
//! `setup bazel --image`. Nothing in them depends on the client's machine, so they can be
//! committed.

use std::{collections::BTreeMap, path::Path};

use bbb_digest::InstanceName;

use super::{
    modules::{BazelModules, PLATFORMS, RULES_CC},
    probe::{Compiler, Cpu, ImageTools},
};

/// The name for Bazel's `--config`.
pub(super) const CONFIG: &str = "remote";
/// The image's digest is in the key of each action, so all headers there may count as the
/// compiler's own.
const SYSTEM_FOLDERS: [&str; 2] = ["/opt", "/usr"];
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
    pub(super) fn bazelrc(&self) -> String {
        let Self { server, origin, package, .. } = self;
        let platform = format!("//{package}:linux");
        let mut lines = vec![
            // The cache is set too, or Bazel would combine the executor with a cache that another
            // line names.
            format!("--remote_executor={server} --remote_cache={server}"),
            format!("--bes_backend={server} --bes_results_url={origin}/i/"),
            "--incompatible_strict_action_env --jobs=200".to_owned(),
            // The host platform is replaced because it is an execution platform too, whose actions
            // would otherwise run remotely without the image.
            format!(
                "--platforms={platform} --host_platform={platform} --extra_execution_platforms={platform}"
            ),
            // These name the output folders, which are in the key of each action. Fixed values let
            // different clients share results.
            format!("--cpu={0} --host_cpu={0}", self.tools.cpu.flag),
        ];
        if !self.instance.is_empty() {
            lines.push(format!(
                "--remote_instance_name={0} --bes_instance_name={0}",
                quoted(self.instance.as_str())
            ));
        }
        if let Some(compiler) = &self.tools.compiler {
            lines.push(format!("--extra_toolchains=//{package}:cc"));
            if compiler.is_clang {
                // The check would need a module map that lists every header of the image.
                lines.push("--features=-layering_check --host_features=-layering_check".to_owned());
            }
        }
        Vec::from_iter(lines.iter().map(|flags| format!("build:{CONFIG} {flags}\n"))).concat()
    }

    pub(super) fn build_file(&self, modules: &BazelModules) -> String {
        let cpu = self.tools.cpu;
        let mut properties = self.properties.clone();
        for (name, value) in [("OSFamily", "linux"), ("Arch", cpu.property)] {
            if !properties.keys().any(|it| it.eq_ignore_ascii_case(name)) {
                properties.insert(name, value);
            }
        }
        let platform = format!(
            include_str!("platform.txt"),
            platforms = modules.repository(PLATFORMS),
            cpu = cpu.constraint,
            image = self.image,
            properties = dict(properties),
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
    let is_elsewhere =
        |path: &&str| !SYSTEM_FOLDERS.iter().any(|it| Path::new(path).starts_with(it));
    let includes = compiler.include_folders.iter().map(String::as_str).filter(is_elsewhere);
    // With `--as-needed`, LLD would drop the C++ library from a test that needs it only through a
    // shared library.
    let library = compiler.library.as_ref().map(|it| format!("-l{it}"));
    let libcxx = (compiler.library.as_deref() == Some("c++")).then_some("-stdlib=libc++");
    format!(
        include_str!("toolchain.txt"),
        rules_cc = modules.repository(RULES_CC),
        platform = platform,
        kind = if compiler.is_clang { "clang" } else { "gcc" },
        cpu = cpu.flag,
        includes = list(SYSTEM_FOLDERS.into_iter().chain(includes)),
        cxx_flags = list(compiler.standard_flag.as_deref().into_iter().chain(libcxx)),
        link_flags = list(
            compiler
                .linker_flag
                .as_deref()
                .into_iter()
                .chain(["-Wl,--no-as-needed", "-Wl,-z,relro,-z,now"])
        ),
        link_libs = list(library.as_deref().into_iter().chain(["-lm"])),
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
