//! Checks one machine, and carries out its plan. The binary's own `doctor` judges both the settings
//! and the restarted node, so this works with the binary of any release.

use std::{
    collections::BTreeSet,
    net::SocketAddr,
    time::{Duration, Instant},
};

use anyhow::Context as _;
use serde::Deserialize;

use super::{
    binary::Binary,
    folder::Folder,
    host::{Host, Installed, STAGE, STAGED_PROGRAM, version_in},
    plan::{Plan, Step},
};
use crate::commands::init::service::STATE_DIRECTORY;

/// How long a started node may take to become a healthy member.
const JOIN_TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The warnings of other checks depend on the unit, outside of which `doctor` runs.
const SHOWN_WARNINGS: [&str; 5] = ["settings", "bucket", "clock", "tls", "access"];

/// A machine with its plan.
pub(super) struct Node {
    pub(super) host: Host,
    pub(super) installed: Installed,
    pub(super) plan: Plan,
}

/// The outcome of a check that has passed.
pub(super) struct Checked {
    pub(super) version: String,
    pub(super) warnings: Vec<String>,
    /// The critical findings that the cluster has already. A change may be meant to end them.
    pub(super) known_problems: Vec<String>,
}

#[derive(Deserialize)]
struct Report {
    findings: Vec<Finding>,
}

#[derive(Deserialize)]
struct Finding {
    check: String,
    level: String,
    finding: String,
    fix: Option<String>,
}

impl Node {
    /// Stages the new files, and runs `doctor` on them. `nodes` are the addresses of running nodes.
    pub(super) async fn check(
        &self,
        folder: &Folder,
        binary: &Binary,
        nodes: &[SocketAddr],
    ) -> anyhow::Result<Checked> {
        let new_program = self.plan.has_new_program.then_some(&*binary.path);
        if new_program.is_some() {
            binary.check_runs_on(&self.installed.architecture)?;
        }
        self.host.stage(&self.plan.staged, new_program).await?;
        let needs_root = folder.needs.needs_root.to_string();
        let program = new_program.map_or(&*self.installed.program, |_| STAGED_PROGRAM);
        let bucket = folder.needs.bucket_folder.clone().unwrap_or_default();
        let peers = peers(nodes, self.installed.address);
        let flags = Vec::from_iter(peers.iter().map(|peer| format!("--peer={peer}")));
        let (cache_dir, bucket) = (cache_dir(folder), bucket.to_string_lossy());
        let mut arguments = vec![&*needs_root, program, &cache_dir, &bucket];
        arguments.extend(flags.iter().map(String::as_str));
        let output = self.host.step("check", &arguments).await?;
        let output =
            output.replace(&format!("{STAGE}/check.env"), &folder.settings_file.to_string_lossy());
        let output = output.replace(&format!("{STAGE}/files/"), "the file of ");
        let (version, report) = output.split_once('\n').unwrap_or_default();
        let (health, others): (Vec<_>, Vec<_>) =
            findings(report)?.into_iter().partition(|it| it.check == "health");
        // With another header or certificate, `doctor` does not recognize the node on its port.
        let is_own_port = |it: &&Finding| self.installed.is_running && it.check == "ports";
        fail_with(others.iter().filter(|it| it.is_problem(&peers) && !is_own_port(it)))?;
        let is_shown =
            |it: &&Finding| it.level == "warning" && SHOWN_WARNINGS.contains(&&*it.check);
        Ok(Checked {
            version: version_in(version),
            warnings: others.iter().filter(is_shown).map(Finding::with_fix).collect(),
            known_problems: health.into_iter().map(|it| it.finding).collect(),
        })
    }

    /// Installs what [`Self::check`] has staged. After a failure, the machine is as it was.
    pub(super) async fn apply(
        &mut self,
        folder: &Folder,
        nodes: &[SocketAddr],
        known_problems: &BTreeSet<String>,
    ) -> anyhow::Result<()> {
        if self.plan.step == Step::Update {
            self.host.step("update", &[]).await?;
        } else if self.plan.step != Step::Nothing {
            let folders = Vec::from_iter(folder.needs.folders().map(|it| it.to_string_lossy()));
            let folders = Vec::from_iter(folders.iter().map(|it| &**it));
            let restarted = self.host.step("restart", &folders).await;
            restarted
                .map_err(|error| anyhow::anyhow!("the node does not start.\n    {error:#}"))?;
            let peers = peers(nodes, self.installed.address);
            if let Err(problem) = self.wait_until_healthy(folder, &peers, known_problems).await {
                let restored = self.host.step("restore", &[]).await;
                let restored =
                    restored.unwrap_or_else(|error| format!("Cannot restore it: {error}"));
                let restored = restored.trim().replace('\n', "\n    ");
                anyhow::bail!("the node is no healthy member: {problem:#}\n    {restored}");
            }
            self.installed = self.host.inspect().await?;
        }
        let unused = Vec::from_iter(self.plan.unused_files.iter().map(String::as_str));
        self.host.step("finish", &unused).await.map(drop)
    }

    async fn wait_until_healthy(
        &self,
        folder: &Folder,
        peers: &[SocketAddr],
        known_problems: &BTreeSet<String>,
    ) -> anyhow::Result<()> {
        let cache_dir = cache_dir(folder);
        let flags = Vec::from_iter(peers.iter().map(|peer| format!("--peer={peer}")));
        let mut arguments = vec![&*self.installed.program, &cache_dir];
        arguments.extend(flags.iter().map(String::as_str));
        let began = Instant::now();
        loop {
            let outcome = self.host.step("diagnose", &arguments).await.and_then(|report| {
                let is_new = |it: &&Finding| !known_problems.contains(&it.finding);
                fail_with(
                    findings(&report)?.iter().filter(|it| it.is_problem(peers)).filter(is_new),
                )
            });
            if outcome.is_ok() || began.elapsed() > JOIN_TIMEOUT {
                return outcome;
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
}

impl Finding {
    /// A peer that cannot be reached is only a warning for `doctor`, which does not know that it
    /// runs.
    fn is_problem(&self, peers: &[SocketAddr]) -> bool {
        let is_about_peer = || peers.iter().any(|peer| self.finding.contains(&format!(" {peer}:")));
        self.level == "error" || self.level == "warning" && self.check == "peers" && is_about_peer()
    }

    fn with_fix(&self) -> String {
        let text = format!(
            "{}. {}",
            self.finding.trim_end_matches('.'),
            self.fix.as_deref().unwrap_or_default()
        );
        text.replace(char::is_control, " ")
    }
}

/// `doctor` ends its report with a line of text if it has found an error. If it refuses the command
/// line or the file of settings, that line is all.
fn findings(output: &str) -> anyhow::Result<Vec<Finding>> {
    let report = serde_json::Deserializer::from_str(output).into_iter::<Report>().next();
    let report = report.and_then(Result::ok);
    Ok(report.with_context(|| output.trim().replace(char::is_control, " "))?.findings)
}

/// Shows the first problem of each check, because the others mostly have the same cause.
fn fail_with<'a>(problems: impl Iterator<Item = &'a Finding>) -> anyhow::Result<()> {
    let mut problems = Vec::from_iter(problems);
    problems.dedup_by_key(|problem| &problem.check);
    let problems = Vec::from_iter(problems.into_iter().map(Finding::with_fix));
    anyhow::ensure!(problems.is_empty(), "{}", problems.join("\n    "));
    Ok(())
}

fn peers(nodes: &[SocketAddr], own: Option<SocketAddr>) -> Vec<SocketAddr> {
    nodes.iter().copied().filter(|address| Some(*address) != own).collect()
}

pub(super) fn cache_dir(folder: &Folder) -> String {
    let named = folder.needs.cache_dir.as_ref();
    named.map_or(STATE_DIRECTORY.to_owned(), |path| path.to_string_lossy().into_owned())
}
