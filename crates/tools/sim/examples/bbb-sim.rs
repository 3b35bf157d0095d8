//! Runs simulations over a range of seeds until one violates an invariant:
//!
//!     cargo run --release -p bbb-sim --example bbb-sim -- --seeds=0..1000
//!     cargo run --release -p bbb-sim --example bbb-sim -- --seed=17 --trace

use std::{process::ExitCode, str::FromStr, time::Instant};

use anyhow::Context as _;
use bbb_sim::{CALLS, MAINTENANCE, Outage, Sabotage, Verdict, WRITE_BACK, simulate};
use clap::Parser;
use tracing_subscriber::EnvFilter;

/// Simulates clusters, one for each seed.
#[derive(Debug, Parser)]
struct Flags {
    /// The seeds, as FROM..TO without TO itself.
    #[arg(long, default_value = "0..100", conflicts_with = "seed")]
    seeds: Seeds,
    /// Runs a single seed.
    #[arg(long)]
    seed: Option<u64>,
    /// Breaks one part in each seed. 200 seeds in a row cover the matrix of outages.
    #[arg(long)]
    outages: bool,
    /// Checks write-back through losses, crashes, drains, joins, freezes and partitions.
    #[arg(long, conflicts_with = "outages")]
    write_back: bool,
    /// Adds CI jobs that make calls of `run`.
    #[arg(long, conflicts_with_all = ["outages", "write_back"])]
    calls: bool,
    /// Restarts the nodes gracefully instead of injecting faults.
    #[arg(long, requires = "calls")]
    maintenance: bool,
    /// Prints every event.
    #[arg(long)]
    trace: bool,
    /// Prints the node logs that pass this filter, such as `debug`.
    #[arg(long)]
    log: Option<EnvFilter>,
    /// Prints a line for each seed.
    #[arg(long)]
    list: bool,
    /// Goes on after a seed that failed.
    #[arg(long)]
    keep_going: bool,
    /// Hides pending write-backs from peers, which the simulation must notice.
    #[arg(long)]
    hide_pending: bool,
}

#[derive(Clone, Copy, Debug)]
struct Seeds {
    from: u64,
    to: u64,
}

impl FromStr for Seeds {
    type Err = anyhow::Error;

    fn from_str(text: &str) -> anyhow::Result<Self> {
        let (from, to) = text.split_once("..").context("expected FROM..TO")?;
        Ok(Self { from: from.parse()?, to: to.parse()? })
    }
}

fn main() -> anyhow::Result<ExitCode> {
    let flags = Flags::parse();
    let seeds = match flags.seed {
        Some(seed) => seed..seed + 1,
        None => flags.seeds.from..flags.seeds.to,
    };
    if let Some(filter) = flags.log {
        tracing_subscriber::fmt().with_env_filter(filter).without_time().with_ansi(false).init();
    }
    let began = Instant::now();
    let mut failed = 0;
    let mut count = 0;
    for seed in seeds {
        let sabotage = flags.hide_pending.then_some(Sabotage::HidePendingWriteBacks);
        let matrix = Outage::matrix();
        let outage = flags.outages.then(|| matrix[seed as usize % matrix.len()]);
        let variants = [
            (flags.write_back, WRITE_BACK),
            (flags.calls, CALLS),
            (flags.maintenance, MAINTENANCE),
        ];
        let variant: u64 = variants.iter().filter(|(is_on, _)| *is_on).map(|(_, bit)| bit).sum();
        let verdict = run(seed | variant, outage, flags.trace, sabotage)?;
        count += 1;
        show(&verdict, flags.list || flags.seed.is_some(), flags.trace);
        if !verdict.violations.is_empty() {
            outage.inspect(|outage| println!("seed {seed} has {outage:?}"));
            failed += 1;
            if !flags.keep_going {
                break;
            }
        }
    }
    println!("{count} seeds, {failed} failed, {:.1} s", began.elapsed().as_secs_f64());
    Ok(if failed == 0 { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

fn run(
    seed: u64,
    outage: Option<Outage>,
    prints: bool,
    sabotage: Option<Sabotage>,
) -> anyhow::Result<Verdict> {
    let runtime =
        tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build()?;
    Ok(runtime.block_on(simulate(seed, outage, prints, sabotage)))
}

fn show(verdict: &Verdict, is_listed: bool, is_printed: bool) {
    let Verdict { seed, violations, hash, events, lasted, tally, .. } = verdict;
    if is_listed || !violations.is_empty() {
        let lasted = lasted.as_secs_f64();
        println!("seed {seed}: {events} events in {lasted:.1} s, hash {hash:016x}, {tally:?}");
    }
    if !violations.is_empty() {
        if !is_printed {
            verdict.last.iter().for_each(|event| println!("{event}"));
        }
        violations.iter().for_each(|violation| println!("seed {seed} FAILED: {violation}"));
    }
}
