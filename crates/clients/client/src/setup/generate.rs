//! Generates the package (platform and C++ toolchain) and the `.bazelrc` lines of
//! `setup bazel --image`. Nothing in them depends on the client's machine, so they can be
//! committed.

use std::collections::BTreeMap;

use bbb_digest::InstanceName;
use bbb_textfile::BazelrcLine;

use super::{
    modules::BazelModules,
    probe::{self, ImageTools},
    starlark::{dict, quoted},
};
use crate::bazelrc::{BazelOptions, DOWNLOADER, PROXY_FLAGS};

/// The files beside the BUILD file that make the toolchain, in the order of
/// [`RemoteBuildConfig::toolchain_files`].
pub(super) const TOOLCHAIN_FILES: [&str; 3] = ["probe.sh", "detection.bzl", "toolchain.bzl"];

/// The inputs of the generated files.
pub(super) struct RemoteBuildConfig<'a> {
    /// The name for Bazel's `--config`.
    pub(super) name: &'a str,
    pub(super) server: String,
    /// The server as a browser writes it.
    pub(super) origin: String,
    pub(super) instance: &'a InstanceName,
    pub(super) package: &'a str,
    /// The image as the user named it. The properties have its digest.
    pub(super) image: &'a str,
    pub(super) properties: BTreeMap<&'a str, &'a str>,
    /// The value of `--compiler`. Without it, each build's `CC` chooses.
    pub(super) fixed_compiler: Option<&'a str>,
    pub(super) tools: ImageTools,
}

impl RemoteBuildConfig<'_> {
    /// `own` are the workspace's other lines.
    pub(super) fn bazelrc(&self, own: &[BazelrcLine]) -> String {
        let Self { name, server, origin, package, .. } = self;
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
        let own = BazelOptions::with(own, Some(self.name.to_owned()));
        // Those of another service would get the cluster's credential, and a downloader's blobs
        // would not be in this cache.
        for flag in [DOWNLOADER].into_iter().chain(PROXY_FLAGS) {
            if own.last(flag).is_some() && !own.names(flag, server) {
                lines.push(format!("--{flag}="));
            }
        }
        // Bazel's default retries outlast neither a short fault of the bucket nor a node's restart.
        // Without pings, it would wait for ever for a machine that is cut off.
        for (flag, default) in
            [("cpu", self.tools.cpu.flag), ("remote_retries", "15"), ("grpc_keepalive_time", "30s")]
        {
            if !own.is_set(flag) {
                lines.push(format!("--{flag}={default}"));
            }
        }
        lines.extend(own.missing_event_patience().map(str::to_owned));
        lines.extend(own.missing_compression().map(str::to_owned));
        if !self.instance.is_empty() {
            lines.push(format!(
                "--remote_instance_name={0} --bes_instance_name={0}",
                quoted(self.instance.as_str())
            ));
        }
        // Bazel refuses a config that has no line for the command. Only `build` lines override the
        // workspace's earlier ones, so this line repeats a flag that all commands accept.
        let mut common = format!(
            "common:{name} --noremote_upload_local_results  # So that query, mod and shutdown \
             accept the config.\n"
        );
        if self.tools.compiler.is_some() {
            lines.push(format!("--extra_toolchains=//{package}:cc  # Takes precedence over registered C++ toolchains."));
            lines.push("--repo_env=BBB_DETECT_CC_IN=image".to_owned());
            // Within the config, the flag would make Bazel fetch all repositories again whenever
            // a build switches between local and remote.
            common += "common --experimental_repo_remote_exec  # For toolchain.bzl.\n";
        }
        Vec::from_iter(lines.iter().map(|flags| format!("build:{name} {flags}\n"))).concat()
            + &common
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
            // The canonical name needs no dependency.
            platforms = modules.repository("platforms").unwrap_or("@platforms"),
            cpu = cpu.constraint,
            image = self.image,
            properties = dict(self.all_properties()),
        );
        if self.tools.compiler.is_none() {
            return platform;
        }
        let toolchain =
            format!(include_str!("toolchain.txt"), repository = self.repository(), cpu = cpu.flag);
        platform + &toolchain
    }

    /// The texts of [`TOOLCHAIN_FILES`].
    pub(super) fn toolchain_files(&self, modules: &BazelModules) -> [String; 3] {
        let [detection, toolchain] = [include_str!("detection.bzl"), include_str!("toolchain.bzl")]
            .map(|template| {
                template
                    .replace("%{config}", self.name)
                    .replace("%{cpu}", self.tools.cpu.flag)
                    .replace("%{repository}", &self.repository())
                    .replace("%{rules_cc}", modules.repository("rules_cc").unwrap_or_default())
            });
        let toolchain = format!(
            "{toolchain}\n_ATTRIBUTES = dict(\n    compiler = {},\n    exec_properties = {},\n)\n",
            quoted(self.fixed_compiler.unwrap_or_default()),
            dict(self.all_properties())
        );
        [probe::SCRIPT.to_owned(), detection, toolchain]
    }

    /// The lines of `MODULE.bazel` or `WORKSPACE` that define the toolchain's repositories.
    pub(super) fn repositories(&self, modules: &BazelModules) -> String {
        let repository = self.repository();
        let define = |file: &str, name: &str| {
            let label = format!("//{}:{file}.bzl", self.package);
            let symbol = name.replace('-', "__");
            if modules.is_enabled {
                format!(
                    "\n{symbol} = use_extension(\"{label}\", \"{file}\", dev_dependency = True)\n\
                     use_repo({symbol}, \"{name}\")\n"
                )
            } else {
                format!("\nload(\"{label}\", {symbol} = \"repository\")\n\n{symbol}()\n")
            }
        };
        define("detection", &format!("{repository}_detection")) + &define("toolchain", &repository)
    }

    fn repository(&self) -> String {
        format!("bbb_{}_cc", self.name)
    }
}
