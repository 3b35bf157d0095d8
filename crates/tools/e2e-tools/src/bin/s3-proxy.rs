//! The `s3-proxy` program: injects faults between a node and an S3 server in end-to-end tests. See
//! `bbb_e2e_tools::proxy`.

use std::{io::Write as _, time::Duration};

use bbb_e2e_tools::proxy::Proxy;
use bbb_lifecycle::{Signals, TaskGroup};
use clap::Parser;
use http::uri::Authority;

/// How long connections may take to end.
const GRACE: Duration = Duration::from_secs(1);

/// A loopback proxy that injects faults between a node and an S3 server, controlled over a second
/// port.
#[derive(Parser, Debug)]
struct Args {
    /// The S3 server, as `127.0.0.1:3900`; it speaks HTTP.
    upstream: Authority,
    /// The S3 port; 0 picks a free one.
    #[arg(long, default_value_t = 0)]
    port: u16,
    /// The control port; 0 picks a free one.
    #[arg(long = "control_port", default_value_t = 0)]
    control_port: u16,
    /// The seed for random faults; random by default.
    #[arg(long)]
    seed: Option<u64>,
}

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    let args = Args::parse();
    let seed = args.seed.unwrap_or_else(rand::random);
    let tasks = TaskGroup::new("s3-proxy");
    let mut signals = Signals::listen()?;
    let proxy = Proxy::start(args.upstream, args.port, args.control_port, seed, &tasks).await?;
    let address = proxy.address;
    let control = proxy.control;
    writeln!(
        std::io::stdout(),
        "s3-proxy listens on {address}, is told on {control}, seed {seed}"
    )?;
    let _signal = signals.next().await;
    let _left = tasks.shut_down(GRACE).await;
    Ok(())
}
