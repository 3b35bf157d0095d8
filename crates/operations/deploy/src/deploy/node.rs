//! Checks one machine, and carries out its plan. The binary's own `doctor` judges both the settings
//! and the restarted node, so this works with the binary of any release.

use std::{
    collections::BTreeSet,
    net::SocketAddr,
    time::{Duration, Instant},
};

use bbb_client::print;

use super::{
    binary::Binary,
    diagnosis::{Diagnosis, Expected},
    folder::Folder,
    installed::version_in,
    layout::{STAGE, STAGED_PROGRAM},
    plan::{Plan, Step},
    session::Reached,
    worker,
};
use crate::init::service::STATE_DIRECTORY;

/// How long a started node may take to become a healthy member.
const JOIN_TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// How often the operator is told what a started node still lacks.
const REPORT_INTERVAL: Duration = Duration::from_secs(15);
/// The warnings of these checks depend on the unit, so only those beside the running node count.
const CHECKS_OF_THE_UNIT: [&str; 3] = ["kernel", "disk", "sandbox"];

/// A node or an external worker, with its plan.
pub(super) struct Node {
    pub(super) machine: Reached,
    pub(super) plan: Plan,
    /// The version of the binary that the check has run.
    pub(super) new_version: Option<String>,
    /// The kinds of the critical findings that it has already. A change may be meant to end them.
    pub(super) known_kinds: BTreeSet<String>,
    /// Whether it fails already, so that no other node must reach it before its restart.
    pub(super) is_broken: bool,
    /// Whether its present settings fail a check, so that going back to them would not help.
    pub(super) has_failing_settings: bool,
}

impl Node {
    pub(super) fn new(machine: Reached, plan: Plan) -> Self {
        Self {
            is_broken: machine.installed.is_interrupted && plan.step.starts_node(),
            machine,
            plan,
            new_version: None,
            known_kinds: BTreeSet::new(),
            has_failing_settings: false,
        }
    }

    /// Stages the new files, and runs `doctor` on them. Returns the binary's version too.
    pub(super) async fn check(
        &self,
        folder: &Folder,
        binary: &Binary,
        peers: &[SocketAddr],
    ) -> anyhow::Result<(String, Diagnosis)> {
        let Reached { session, installed, is_worker, .. } = &self.machine;
        let new_program = self.plan.has_new_program.then_some(&*binary.path);
        if new_program.is_some() {
            binary.check_runs_on(&installed.architecture)?;
        }
        session.stage(&self.plan.staged, new_program).await?;
        let needs_root = folder.needs.needs_root.to_string();
        let program = new_program.map_or(&*installed.program, |_| STAGED_PROGRAM);
        let bucket = folder.needs_of(*is_worker).bucket_folder.unwrap_or_default();
        let cache_dir = folder.cache_dir();
        let bucket = bucket.to_string_lossy();
        let output =
            self.doctor("check", &[&needs_root, program, &cache_dir, &bucket], peers).await?;
        let output =
            output.replace(&format!("{STAGE}/check.env"), &folder.settings_file.to_string_lossy());
        let output = output.replace(&format!("{STAGE}/files/"), "the file of ");
        let (version, report) = output.split_once('\n').unwrap_or_default();
        let version = version_in(version);
        binary.check_version(&version, new_program.map(|_| &*installed.version))?;
        Ok((version, Diagnosis::parse(report)?))
    }

    /// Runs `doctor` with the installed files, beside the running node.
    pub(super) async fn diagnose(&self, peers: &[SocketAddr]) -> anyhow::Result<Diagnosis> {
        let installed = &self.machine.installed;
        let cache_dir =
            installed.variables.get("BBB_CACHE_DIR").map_or(STATE_DIRECTORY, |folder| folder);
        Diagnosis::parse(&self.doctor("diagnose", &[&installed.program, cache_dir], peers).await?)
    }

    /// Installs what [`Self::check`] has staged, and returns the warnings about the machine. After
    /// a failure, the machine is as it was.
    pub(super) async fn apply(
        &mut self,
        folder: &Folder,
        peers: &[SocketAddr],
    ) -> anyhow::Result<Vec<String>> {
        let mut warnings = Vec::new();
        if self.plan.step == Step::Update {
            self.machine.session.step("update", &[]).await?;
        } else if self.plan.step.starts_node() {
            self.restart(folder).await?;
            match self.wait_until_healthy(peers).await {
                Ok(diagnosis) => warnings = diagnosis.warnings(&CHECKS_OF_THE_UNIT),
                Err(problem) if self.machine.session.is_lost().await => return Err(problem),
                Err(problem) => {
                    let outcome = self.go_back().await.trim().replace('\n', "\n    ");
                    anyhow::bail!("the node is no healthy member: {problem:#}\n    {outcome}");
                }
            }
        }
        let unused = Vec::from_iter(self.plan.unused_files.iter().map(String::as_str));
        self.machine.session.step("finish", &unused).await?;
        Ok(warnings)
    }

    async fn restart(&self, folder: &Folder) -> anyhow::Result<()> {
        let Reached { session, listed, is_worker, .. } = &self.machine;
        let settings = String::from_utf8_lossy(&self.plan.staged["settings"]);
        if let Some(listed) = listed.as_ref().filter(|_| settings.contains(worker::NO_TOKEN)) {
            let token = worker::create_token(folder, listed).await?;
            let settings = settings.replace(worker::NO_TOKEN, &token);
            session.send("receive settings", settings.as_bytes()).await?;
        }
        if self.plan.has_slots || *is_worker {
            // Only some actions need it, so a failure stops nothing.
            for line in session.step("provide", &["slirp4netns"]).await?.lines() {
                print(&format!("{session}: {line}\n"));
            }
        }
        let needs = folder.needs_of(*is_worker);
        let folders = Vec::from_iter(needs.folders().map(|folder| folder.to_string_lossy()));
        match session.step("restart", &Vec::from_iter(folders.iter().map(|folder| &**folder))).await
        {
            Err(error) if !session.is_lost().await => {
                anyhow::bail!("the node does not start.\n    {error:#}")
            }
            outcome => outcome.map(drop),
        }
    }

    async fn go_back(&self) -> String {
        let session = &self.machine.session;
        let outcome = if self.has_failing_settings {
            let kept = "It keeps the new files, because the earlier ones have failed too.";
            session.step("finish", &[]).await.map(|_| kept.to_owned())
        } else {
            session.step("restore", &[]).await
        };
        outcome.unwrap_or_else(|error| format!("Cannot restore it: {error}"))
    }

    async fn wait_until_healthy(&mut self, peers: &[SocketAddr]) -> anyhow::Result<Diagnosis> {
        let began = Instant::now();
        let mut reported = Instant::now();
        self.machine.installed = self.machine.session.inspect().await?;
        let Reached { session, installed, .. } = &self.machine;
        let name = installed.name.as_deref();
        let known_kinds = Some(&self.known_kinds);
        let expected = Expected { peers, name, known_kinds, waived_checks: &[] };
        loop {
            let diagnosis = self.diagnose(peers).await;
            let problem = match diagnosis
                .and_then(|diagnosis| diagnosis.judge(&expected).map(|()| diagnosis))
            {
                Err(problem) if began.elapsed() < JOIN_TIMEOUT && !session.is_lost().await => {
                    problem
                }
                outcome => return outcome,
            };
            if reported.elapsed() > REPORT_INTERVAL {
                print(&format!("{session}: waiting until it is healthy: {problem:#}\n"));
                reported = Instant::now();
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    async fn doctor(
        &self,
        step: &str,
        arguments: &[&str],
        peers: &[SocketAddr],
    ) -> anyhow::Result<String> {
        let flags = Vec::from_iter(peers.iter().map(|peer| format!("--peer={peer}")));
        let all = arguments.iter().copied().chain(flags.iter().map(String::as_str));
        self.machine.session.step(step, &Vec::from_iter(all)).await
    }
}
