//! The subcommand `doctor`: checks a machine and a node's settings, before the node starts or while it runs.
//!
//! It changes nothing that lasts, apart from creating a folder bucket, and does not join the cluster.

mod bazelrc;
mod bucket;
mod config;
mod exec_root;
mod finding;
mod machine;
mod network;
mod security;

use bbb_client::WorkerServer;
use finding::{Findings, Level};
use serde_json::json;

use crate::{
    flags::{DoctorArgs, Flags, Machine, Settings},
    node::check_external,
};

/// The result of all checks.
#[derive(Debug)]
pub struct DoctorReport {
    /// The findings, for people or as JSON.
    pub text: String,
    /// Whether a finding would keep the node or its clients from working.
    pub has_errors: bool,
}

/// Runs all checks that apply to `flags`.
pub async fn run(args: &DoctorArgs, flags: &Flags, machine: &Machine) -> DoctorReport {
    let mut findings = Findings::default();
    config::check_file(findings.of("settings"), flags);
    // The second is how the settings of the systemd unit choose a worker.
    let is_worker = args.server.is_given()
        || std::env::var("BBB_COMMAND").is_ok_and(|it| it.trim() == "worker");
    let resolve = if is_worker { Settings::resolve_for_worker } else { Settings::resolve };
    match resolve(flags, machine) {
        Ok(settings) if is_worker => check_worker(&mut findings, args, &settings).await,
        Ok(settings) => check_all(&mut findings, args, &settings).await,
        Err(refusal) => findings.of("settings").error(
            refusal,
            "The node does not start, and nothing else can be checked.",
            "Correct the setting; --help describes all of them.",
        ),
    }
    let has_errors = findings.count(Level::Error) > 0;
    let text = if args.json {
        format!("{:#}\n", json!({ "ok": !has_errors, "findings": findings }))
    } else {
        findings.to_string()
    };
    DoctorReport { text, has_errors }
}

async fn check_worker(findings: &mut Findings, args: &DoctorArgs, settings: &Settings) {
    check_machine(findings, settings).await;
    let attached =
        async { check_external(settings, WorkerServer::new((*args.server).clone())?).await };
    match attached.await {
        Ok(name) => findings.of("link").ok(format!("the cluster admits this worker as {name}")),
        Err(error) => findings.of("link").error(
            format!("{error:#}"),
            "The worker gets no actions.",
            "See docs/how-to/external-workers.md.",
        ),
    }
}

async fn check_machine(findings: &mut Findings, settings: &Settings) {
    machine::check_settings(findings.of("settings"), settings);
    machine::check_kernel(findings.of("kernel"));
    machine::check_disk(findings.of("disk"), settings);
    config::check_cache_size(findings.of("disk"), settings);
    if settings.worker_slots > 0 {
        machine::check_sandbox(findings.of("sandbox"), settings).await;
    }
}

async fn check_all(findings: &mut Findings, args: &DoctorArgs, settings: &Settings) {
    check_machine(findings, settings).await;
    let running = network::check_ports(findings.of("ports"), settings).await;
    if let Some(page) = &running {
        network::check_health(findings.of("health"), page);
    }
    let cache = match &settings.bucket {
        Some(flags) => bucket::check(findings, flags).await,
        None => Some(exec_root::FoundCache::on_disk(settings)),
    };
    if let Some(cache) = cache {
        exec_root::check(findings.of("sandbox"), cache, settings);
    }
    if let Some(cluster) = &settings.cluster {
        network::check_peers(findings, settings, cluster, &args.peer, running.as_ref()).await;
    }
    security::check_tls(findings.of("tls"), settings);
    security::check_access(findings.of("access"), settings);
    if let Some(path) = &args.bazelrc {
        bazelrc::check(findings.of("bazelrc"), path, settings);
    }
}
