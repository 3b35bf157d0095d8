//! A load generator for any Remote Execution API server.
//!
//! Each workload is a closed loop of verified calls. It reports throughput, latency, errors and,
//! given a PID, server CPU time per call. Measurements alternate between servers to even out
//! machine noise. The crate uses only the protocol, never a server's internals.
//!
//! Every failed or wrong response is counted and shown, and makes the benchmark fail.

mod args;
mod ceiling;
mod client;
mod digest;
mod driver;
mod failure;
mod measure;
mod payload;
mod report;
mod target;
mod wire;
mod workloads;

use std::io::Write;
use std::sync::Arc;

use anyhow::{Context, bail};
use tokio_rustls::TlsConnector;

pub use args::{Address, Args, Header, Size};

use ceiling::CeilingServer;
use client::{Client, ConnectionSettings};
use driver::MeasurementLimits;
use measure::Memory;
use payload::BlobSource;
use report::Series;
use target::{RequestSettings, Target};
use workloads::WorkloadSpec;

/// HTTP/2 frames are of 16 KiB to 16 MiB less one byte (RFC 9113, section 4.2).
const FRAME_BYTES: std::ops::Range<usize> = (16 << 10)..(16 << 20);

/// Runs the benchmark and prints the results to stdout. `tls` is for the servers with a `grpcs://`
/// address.
///
/// # Errors
/// If the options are invalid, a server is unreachable or any call fails.
pub async fn run(args: Args, tls: Option<TlsConnector>) -> anyhow::Result<()> {
    if args.serve_ceiling {
        return ceiling::serve().await;
    }
    let source = Arc::new(BlobSource::new(args.digest_function));
    let specs = workloads::specs(&args, &source);
    if args.list {
        return list(&specs);
    }
    let specs = selected(&args, specs)?;
    let (targets, _ceiling) = targets(&args, tls).await?;
    let mut out = std::io::stdout();
    writeln!(out, "{}", report::header())?;
    let mut all: Vec<Series> = Vec::new();
    let mut skipped = Vec::new();
    for spec in &specs {
        for target in targets
            .iter()
            .filter(|target| target.has_storage && !spec.needs.met_by(target.features))
        {
            skipped.push(format!("{} ({})", spec.name, target.label));
        }
        for concurrency in concurrencies(&args, spec) {
            let series = measure_workload(&args, spec, concurrency, &targets).await?;
            print_series(&mut out, &series)?;
            all.extend(series);
        }
    }
    if let Some(line) = report::mean_ratio(&all) {
        writeln!(out, "{line}")?;
    }
    if !skipped.is_empty() {
        writeln!(out, "not offered: {}", skipped.join(", "))?;
    }
    let memory = memory(&targets)?;
    for (server, memory) in &memory {
        writeln!(out, "{}", report::memory_line(server, *memory))?;
    }
    if let Some(path) = &args.json {
        let text = format!("{:#}\n", report::json(&all, &memory, &skipped));
        std::fs::write(path, text).with_context(|| format!("cannot write {}", path.display()))?;
    }
    check_outcome(&args, &all, &skipped)
}

/// Fails when any call did, or when a workload that was asked for by name is not offered.
fn check_outcome(args: &Args, all: &[Series], skipped: &[String]) -> anyhow::Result<()> {
    let failures: u64 = all.iter().map(Series::failures).sum();
    if failures > 0 {
        bail!("{failures} calls failed");
    }
    if !args.only.is_empty() && !skipped.is_empty() {
        bail!("not offered: {}", skipped.join(", "));
    }
    Ok(())
}

/// Prints the workloads.
fn list(specs: &[WorkloadSpec]) -> anyhow::Result<()> {
    let mut out = std::io::stdout().lock();
    for spec in specs {
        let concurrency: Vec<String> = spec.concurrency.iter().map(u16::to_string).collect();
        writeln!(out, "{:<22} {:>6} at once  {}", spec.name, concurrency.join(","), spec.about)?;
    }
    Ok(())
}

/// The workloads that `--only` selects, by name or prefix.
fn selected(args: &Args, mut specs: Vec<WorkloadSpec>) -> anyhow::Result<Vec<WorkloadSpec>> {
    for name in &args.only {
        if !specs.iter().any(|spec| spec.name.starts_with(name.as_str())) {
            bail!("--only {name}: no workload begins with this; --list shows them");
        }
    }
    // An exact name selects only that workload, even if it is a prefix of others.
    let names: Vec<String> = specs.iter().map(|spec| spec.name.clone()).collect();
    let selects = |name: &String, spec: &WorkloadSpec| {
        if names.contains(name) { spec.name == *name } else { spec.name.starts_with(name.as_str()) }
    };
    specs.retain(|spec| args.only.is_empty() || args.only.iter().any(|name| selects(name, spec)));
    Ok(specs)
}

/// Connects to all servers that the flags name. With `--ceiling`, also starts a minimal server
/// without storage, as a baseline; it runs until it is dropped.
async fn targets(
    args: &Args,
    tls: Option<TlsConnector>,
) -> anyhow::Result<(Vec<Arc<Target>>, Option<CeilingServer>)> {
    if !FRAME_BYTES.contains(&args.frame_size.0) {
        bail!("--frame_size {}: must be from 16KiB to below 16MiB", args.frame_size);
    }
    let settings = ConnectionSettings {
        connections: usize::from(args.connections),
        frame_bytes: args.frame_size.0 as u32,
        headers: args.headers(),
        tls,
    };
    let request_settings = RequestSettings {
        instance: args.instance.clone(),
        function: args.digest_function,
        message_bytes: args.message_size.0,
    };
    let ceiling = args.ceiling.then(CeilingServer::start).transpose()?;
    let ceiling_server = ceiling.as_ref().map(|ceiling| (&ceiling.address, Some(ceiling.pid())));
    fn node(address: Option<&Address>, pid: Option<u32>) -> Option<(&Address, Option<u32>)> {
        address.map(|address| (address, pid))
    }
    // Each label with its server and the `--through` node of that server.
    let servers = [
        (
            "server",
            node(args.server(), args.server_pid),
            node(args.through.as_ref(), args.through_pid),
        ),
        (
            "vs",
            node(args.vs.as_ref(), args.vs_pid),
            node(args.vs_through.as_ref(), args.vs_through_pid),
        ),
        ("ceiling", ceiling_server, None),
    ];
    let mut targets = Vec::new();
    for (label, server, through) in servers {
        let Some(server) = server else { continue };
        let mut target = target(label, server, &settings, &request_settings).await?;
        if let Some(through) = through {
            let label = format!("{label}, through");
            target = target
                .with_through(self::target(&label, through, &settings, &request_settings).await?);
        }
        target.has_storage = label != "ceiling";
        target.also.clone_from(&args.also_pid);
        targets.push(Arc::new(target));
    }
    Ok((targets, ceiling))
}

/// Connects to a server and asks what it offers.
async fn target(
    label: &str,
    (address, pid): (&Address, Option<u32>),
    settings: &ConnectionSettings,
    request_settings: &RequestSettings,
) -> anyhow::Result<Target> {
    let tls = settings.tls.clone().filter(|_| address.is_tls);
    let client =
        Client::connect(&address.authority, ConnectionSettings { tls, ..settings.clone() })
            .await
            .with_context(|| format!("cannot connect to {}", address.authority))?;
    Target::new(label, pid, client, request_settings.clone())
        .await
        .with_context(|| format!("cannot get the capabilities of {}", address.authority))
}

/// The concurrencies with which a workload is run.
fn concurrencies(args: &Args, spec: &WorkloadSpec) -> Vec<usize> {
    let concurrencies =
        if args.concurrency.is_empty() { spec.concurrency } else { &args.concurrency };
    concurrencies.iter().map(|&number| usize::from(number)).collect()
}

/// Runs one workload `--runs` times, alternating between the servers that support it.
async fn measure_workload(
    args: &Args,
    spec: &WorkloadSpec,
    concurrency: usize,
    targets: &[Arc<Target>],
) -> anyhow::Result<Vec<Series>> {
    let limits = MeasurementLimits {
        concurrency,
        calls: args.count.unwrap_or(spec.calls),
        duration: args.duration,
        timeout: args.timeout,
    };
    let supported = |target: &&Arc<Target>| {
        if target.has_storage {
            spec.needs.met_by(target.features)
        } else {
            spec.needs.met_by_ceiling()
        }
    };
    let supported: Vec<&Arc<Target>> = targets.iter().filter(supported).collect();
    let series = |target: &&Arc<Target>| Series {
        name: spec.name.clone(),
        concurrency,
        server: target.label.clone(),
        runs: Vec::new(),
    };
    let mut all: Vec<Series> = supported.iter().map(series).collect();
    for run in 0..args.runs {
        let mut order: Vec<usize> = (0..supported.len()).collect();
        // Alternate the order too, so that going first favours neither server.
        if run % 2 == 1 {
            order.reverse();
        }
        for index in order {
            let measurement = driver::measure(supported[index], spec.workload.as_ref(), limits)
                .await
                .with_context(|| format!("{} on {}", spec.name, supported[index].label))?;
            all[index].runs.push(measurement);
        }
    }
    Ok(all)
}

/// Prints the results of one workload.
fn print_series(out: &mut impl Write, series: &[Series]) -> std::io::Result<()> {
    for one in series {
        writeln!(out, "{}", one.line())?;
        for remark in one.remarks() {
            writeln!(out, "{remark}")?;
        }
    }
    if let [first, second, ..] = series
        && let Some(line) = report::ratios(first, second)
    {
        writeln!(out, "{line}")?;
    }
    out.flush()
}

/// Memory use of the servers with known PIDs, except the ceiling server.
fn memory(targets: &[Arc<Target>]) -> anyhow::Result<Vec<(String, Memory)>> {
    let nodes = targets.iter().filter(|target| target.has_storage);
    nodes
        .flat_map(|target| [Some(&**target), target.through.as_deref()])
        .flatten()
        .filter_map(|target| Some((target.label.clone(), target.pid?)))
        .map(|(label, pid)| Ok((label, Memory::of_tree(pid)?)))
        .collect()
}

#[cfg(test)]
mod tests;
