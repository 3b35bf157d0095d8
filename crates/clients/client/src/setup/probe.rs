//! Finds a container image's architecture and C++ compiler, by running `probe.sh` in the image on a
//! worker. The generated toolchain runs the same script, and reads more of its lines.

use std::collections::BTreeMap;

use bbb_action_diff::Printable;
use bbb_digest::InstanceName;

use crate::{connection::Connection, remote_command::RemoteCommand, retry::RetryPolicy};

pub(super) const SCRIPT: &str = include_str!("probe.sh");

/// What an image offers to a build.
#[derive(Debug)]
pub(super) struct ImageTools {
    pub(super) cpu: Cpu,
    pub(super) compiler: Option<Compiler>,
    /// The programs that some workspaces need, and that actions do not find.
    pub(super) lacks: Vec<String>,
    /// What will not work in the image.
    pub(super) warnings: Vec<String>,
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
        let all = |key| {
            facts
                .iter()
                .filter(move |(name, value)| *name == key && !value.is_empty())
                .map(|&(_, value)| value)
        };
        let one = |key| all(key).next().map(str::to_owned);
        // The toolchain is declared for the image's own architecture, and also builds the tools
        // that run there.
        if let (Some(compiler), Some(machine)) = (one("foreign"), one("machine")) {
            anyhow::bail!(
                "{compiler} compiles for another architecture than the image's {machine}; name \
                 a compiler for {machine} with --compiler, or give --compiler=none and register \
                 your own toolchain"
            );
        }
        anyhow::ensure!(exit_code == 0, "{} (exit code {exit_code})", messages.join("\n"));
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
        let compiler = one("compiler")
            .map(|path| Compiler { path, version: one("version").unwrap_or_default() });
        let [lacks, warnings] = ["lacks", "warning"].map(|it| all(it).map(str::to_owned).collect());
        Ok(Self { cpu, compiler, lacks, warnings })
    }
}
