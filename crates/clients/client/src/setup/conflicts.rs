//! Names the flags of a workspace's `.bazelrc` that the generated config overrides. The messages
//! have no values, which may be credentials.

use std::collections::{BTreeMap, BTreeSet};

use bbb_textfile::{BazelrcLine, bazelrc_lines};

use super::generate::RemoteBuildConfig;
use crate::bazelrc::{BazelOptions, line_start, options_in};

pub(super) const KEEP_TOOLCHAIN: &str = "--compiler=none keeps your own C++ toolchain";

/// One warning for each flag or property. `own` are the lines outside the generated block.
pub(super) fn warnings(own: &[BazelrcLine], build: &RemoteBuildConfig<'_>) -> Vec<String> {
    let written = bazelrc_lines(&build.bazelrc(own));
    let written = BTreeMap::from_iter(written.iter().flat_map(|it| options_in(&it.words)));
    let config = build.name;
    let properties = build.all_properties();
    let mut ignored = BTreeSet::new();
    let mut overridden = BTreeMap::<_, BTreeSet<_>>::new();
    let mut others = BTreeSet::new();
    // All configs count, because a command can combine any of them with this one.
    for line in own {
        for (flag, value) in options_in(&line.words) {
            others.extend(lost_setting(flag, value, build));
            if flag == "remote_default_exec_properties" {
                let property = value.split_once('=');
                let missing = property.filter(|(name, value)| properties.get(name) != Some(value));
                ignored.extend(missing.map(|(name, _)| name));
            } else if flag != "repo_env"
                && written.get(flag).is_some_and(|written| overrides(written, value))
            {
                let start = line_start(&line.command, line.config.as_deref());
                overridden.entry(flag).or_default().insert(format!("`{start}`"));
            }
        }
    }
    others.extend(flags_of_the_client(own));
    let ignored = ignored.into_iter().map(|name| {
        format!(
            "with --config={config}, Bazel ignores your --remote_default_exec_properties for {name}; \
             give this command such properties with --image or --platform=NAME=VALUE"
        )
    });
    let overridden = overridden.into_iter().map(|(flag, lines)| {
        format!(
            "--config={config} overrides your --{flag} for {}, unless Bazel applies yours later; {}",
            Vec::from_iter(lines).join(", "),
            advice(flag)
        )
    });
    let others = others.into_iter().map(|text| format!("with --config={config}, {text}"));
    ignored.chain(overridden).chain(others).chain(missing_linkers(own, build)).collect()
}

/// GCC would only say that it cannot find `ld`.
fn missing_linkers(own: &[BazelrcLine], build: &RemoteBuildConfig<'_>) -> Vec<String> {
    let is_used = |flag: &String| own.iter().flat_map(|it| &it.words).any(|it| it.contains(flag));
    let linkers = build.tools.lacks.iter().filter_map(|it| it.strip_prefix("ld."));
    linkers
        .map(|it| format!("-fuse-ld={it}"))
        .filter(|flag| build.tools.compiler.is_some() && is_used(flag))
        .map(|flag| format!("the image has no linker for your {flag} on the PATH of actions"))
        .collect()
}

/// The config cannot have these flags itself: on Linux they would move the lines for `linux` behind
/// those that override them.
fn flags_of_the_client(own: &[BazelrcLine]) -> Option<&'static str> {
    let has = |config| own.iter().any(|line| line.config.as_deref() == Some(config));
    if !BazelOptions::with(own, None).is_on("enable_platform_specific_config") {
        None
    } else if has("linux") {
        Some(
            "a client on macOS or Windows needs --noenable_platform_specific_config \
             --config=linux before it, or the image gets the flags for that system",
        )
    } else {
        (has("macos") || has("windows")).then_some(
            "a client on macOS or Windows needs --noenable_platform_specific_config, or the image \
             gets the flags for that system",
        )
    }
}

/// What becomes of a flag that the config defeats without setting it.
fn lost_setting(flag: &str, value: &str, build: &RemoteBuildConfig<'_>) -> Option<&'static str> {
    match flag {
        "experimental_remote_repo_contents_cache" => overrides("false", value).then_some(
            "Bazel does not fill your --experimental_remote_repo_contents_cache, because it uploads \
             no local result; fill it with `bazel fetch --remote_cache=URL` without that config",
        ),
        "repo_env" | "action_env" if build.tools.compiler.is_some() => {
            (value.strip_prefix("CC=")? != build.fixed_compiler?).then_some(
                "--compiler overrides your CC; without that flag, CC chooses among the image's compilers",
            )
        }
        _ => None,
    }
}

fn overrides(written: &str, own: &str) -> bool {
    match written {
        "true" => !["true", "yes", "1"].contains(&own),
        "false" => !["false", "no", "0"].contains(&own),
        _ => written != own,
    }
}

fn advice(flag: &str) -> &'static str {
    match flag {
        "remote_upload_local_results" | "disk_cache" => {
            "yours would cache the results of a client's tools as those of the image"
        }
        "extra_toolchains" => KEEP_TOOLCHAIN,
        "host_platform" | "extra_execution_platforms" => {
            "your platform has the image only if the generated one is in its `parents`"
        }
        _ => "a line for that config after the block keeps yours",
    }
}
