//! The subcommand `doctor`: checks a machine and a node's settings, before the node starts or while
//! it runs.
//!
//! It changes nothing that lasts, apart from creating a folder bucket, and does not join the
//! cluster.

mod bazelrc;
mod bucket;
mod config;
mod exec_root;
mod finding;
mod machine;
mod network;
mod security;
mod unit;

use bbb_client::{WorkerServer, print};
use bbb_flags::{DoctorArgs, Flags, Machine, Settings};
use finding::{Findings, Level};
use serde_json::json;
use unit::Unit;

use crate::node::check_external;

/// Runs all checks that apply to `flags`, and prints the findings.
///
/// # Errors
/// If a finding would keep the node or its clients from working.
pub async fn run(args: &DoctorArgs, flags: &Flags, machine: &Machine) -> anyhow::Result<()> {
    let mut findings = Findings::default();
    config::check_file(findings.for_check("settings"), flags);
    let unit = Unit::of(flags);
    let defaults = unit.as_ref().map(Unit::environment).unwrap_or_default();
    let command =
        std::env::var("BBB_COMMAND").ok().or_else(|| defaults.get("BBB_COMMAND").cloned());
    // Under the systemd unit, `BBB_COMMAND=worker` selects an external worker.
    let is_worker = args.server.is_given() || command.is_some_and(|it| it.trim() == "worker");
    let resolve = if is_worker { Settings::resolve_for_worker } else { Settings::resolve };
    match flags.or_variables(&defaults).and_then(|flags| Ok((resolve(&flags, machine)?, flags))) {
        Ok((settings, flags)) => {
            if let Some(unit) = &unit {
                unit.check(findings.for_check("unit"), &flags, &settings);
            }
            check_machine(&mut findings, &settings, unit.as_ref()).await;
            if is_worker {
                check_worker(&mut findings, args, &settings).await;
            } else {
                check_node(&mut findings, args, &settings).await;
            }
        }
        Err(refusal) => findings.for_check("settings").error(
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
    print(&text);
    anyhow::ensure!(!has_errors, "the node would not work; see the errors above");
    Ok(())
}

async fn check_worker(findings: &mut Findings, args: &DoctorArgs, settings: &Settings) {
    let attached =
        async { check_external(settings, WorkerServer::new((*args.server).clone())?).await };
    match attached.await {
        Ok(name) => {
            findings.for_check("link").ok(format!("the cluster admits this worker as {name}"));
        }
        Err(error) => findings.for_check("link").error(
            format!("{error:#}"),
            "The worker gets no actions.",
            "See docs/how-to/external-workers.md.",
        ),
    }
}

async fn check_machine(findings: &mut Findings, settings: &Settings, unit: Option<&Unit>) {
    machine::check_settings(findings.for_check("settings"), settings);
    machine::check_kernel(findings.for_check("kernel"), unit);
    machine::check_disk(findings.for_check("disk"), settings);
    config::check_cache_size(findings.for_check("disk"), settings);
    if settings.worker_slots > 0 {
        machine::check_sandbox(findings.for_check("sandbox"), settings, unit).await;
    }
}

async fn check_node(findings: &mut Findings, args: &DoctorArgs, settings: &Settings) {
    let running = network::check_ports(findings.for_check("ports"), settings).await;
    if let Some(page) = &running {
        network::check_health(findings.for_check("health"), page);
    }
    let cache = match &settings.bucket {
        Some(flags) => bucket::check(findings, flags, settings).await,
        None => Some(exec_root::ExecRootState::on_disk(settings)),
    };
    let bucket = settings.bucket.as_ref().filter(|_| cache.is_some());
    if let Some(cache) = cache {
        exec_root::check(findings.for_check("sandbox"), cache, settings);
    }
    if let Some(cluster) = &settings.cluster {
        network::check_peers(findings, settings, (cluster, bucket), &args.peer, running.as_ref())
            .await;
    }
    security::check_tls(findings.for_check("tls"), settings);
    security::check_access(findings.for_check("access"), settings);
    if let Some(path) = &args.bazelrc {
        bazelrc::check(findings.for_check("bazelrc"), path, settings);
    }
}
