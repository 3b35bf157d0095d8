//! Finds a container image's architecture and C++ compiler, by running `probe.sh` in the image on a
//! worker. `setup bazel --image` generates a toolchain from the result.

use std::collections::{BTreeMap, BTreeSet};

use bbb_action_diff::Printable;
use bbb_digest::InstanceName;

use crate::{connection::Connection, remote_command::RemoteCommand, retry::RetryPolicy};

pub(super) const SCRIPT: &str = include_str!("probe.sh");

/// What an image offers to a build.
#[derive(Debug)]
pub(super) struct ImageTools {
    pub(super) cpu: Cpu,
    pub(super) compiler: Option<Compiler>,
    has_bash: bool,
    /// Whether the user has asked for no compiler.
    is_platform_only: bool,
}

/// The names of an architecture.
#[derive(Clone, Copy, Debug)]
pub(super) struct Cpu {
    /// In `@platforms//cpu`.
    pub(super) constraint: &'static str,
    /// For Bazel's `--cpu`.
    pub(super) flag: &'static str,
    /// For the property `Arch`.
    pub(super) property: &'static str,
}

/// A GCC or Clang that has built a program.
#[derive(Debug)]
pub(super) struct Compiler {
    pub(super) path: String,
    pub(super) version: String,
    pub(super) is_clang: bool,
    /// Keeps GCC from making the paths of headers absolute.
    pub(super) path_flag: Option<String>,
    /// Selects a linker that has `--start-lib`.
    pub(super) linker_flag: Option<String>,
    pub(super) standard_flag: Option<String>,
    /// `stdc++` or `c++`. `None` if only C works.
    pub(super) library: Option<String>,
    pub(super) include_folders: BTreeSet<String>,
    /// The paths of `ar` and others, by Bazel's names.
    pub(super) tools: BTreeMap<String, String>,
}

pub(super) async fn run(
    connection: &Connection,
    instance: &InstanceName,
    properties: BTreeMap<&str, &str>,
    compiler: Option<&str>,
) -> anyhow::Result<ImageTools> {
    let arguments = &["/bin/sh", "-c", SCRIPT, "probe", compiler.unwrap_or_default()];
    let command = RemoteCommand { instance, arguments, properties, label: "worker" };
    let result = command.run(&connection.with_policy(RetryPolicy::LONG)).await?;
    ImageTools::parse(result.exit_code, &command.stdout(connection, &result).await?)
}

impl ImageTools {
    /// Reads the script's `KEY=VALUE` lines. Its other lines form the error message if it failed.
    pub(super) fn parse(exit_code: i32, output: &str) -> anyhow::Result<Self> {
        anyhow::ensure!(!output.is_empty(), "its /bin/sh does not start, and Bazel needs a shell");
        let mut facts = Vec::new();
        let mut messages = Vec::new();
        for line in output.lines() {
            match line.split_once('=').filter(|(key, _)| !key.contains(' ')) {
                Some(fact) if !line.contains(char::is_control) => facts.push(fact),
                _ => messages.push(Printable(line).to_string()),
            }
        }
        anyhow::ensure!(exit_code == 0, "{} (exit code {exit_code})", messages.join("\n"));
        let all = |key| {
            facts
                .iter()
                .filter(move |(name, value)| *name == key && !value.is_empty())
                .map(|&(_, value)| value)
        };
        let one = |key| all(key).next().map(str::to_owned);
        let cpu = match all("machine").next() {
            Some("x86_64") => Cpu { constraint: "x86_64", flag: "k8", property: "amd64" },
            Some("aarch64" | "arm64") => {
                Cpu { constraint: "aarch64", flag: "aarch64", property: "arm64" }
            }
            Some(other) => {
                anyhow::bail!("it is for {other}, and this command knows only x86_64 and aarch64")
            }
            None => anyhow::bail!("it has no uname on its PATH"),
        };
        let tools = all("tool").filter_map(|it| it.split_once(' '));
        let compiler = all("compiler").next().map(|path| Compiler {
            tools: tools
                .chain([("gcc", path)])
                .map(|(name, path)| (name.into(), path.into()))
                .collect(),
            path: path.to_owned(),
            version: one("version").unwrap_or_default(),
            is_clang: all("kind").eq(["clang"]),
            path_flag: one("path_flag"),
            linker_flag: one("linker_flag"),
            standard_flag: one("standard_flag"),
            library: one("library"),
            include_folders: all("include").map(normalized).collect(),
        });
        Ok(Self {
            cpu,
            compiler,
            has_bash: one("bash").is_some(),
            is_platform_only: one("platform_only").is_some(),
        })
    }

    /// What will not work in the image.
    pub(super) fn warnings(&self) -> impl Iterator<Item = &'static str> {
        let compiler = match &self.compiler {
            None if self.is_platform_only => None,
            None => Some(
                "the image has no GCC or Clang on its PATH, so it gets no C++ toolchain; --compiler names one elsewhere",
            ),
            Some(Compiler { library: None, .. }) => {
                Some("the image's compiler builds C, but not C++")
            }
            Some(_) => None,
        };
        let shell = "the image has no /bin/bash, which Bazel needs for tests and genrules";
        compiler.into_iter().chain((!self.has_bash).then_some(shell))
    }
}

/// Resolves `..` as Bazel does, without regard to symbolic links.
fn normalized(path: &str) -> String {
    let mut names = Vec::new();
    for name in path.split('/') {
        match name {
            "" | "." => {}
            ".." => _ = names.pop(),
            _ => names.push(name),
        }
    }
    format!("/{}", names.join("/"))
}
