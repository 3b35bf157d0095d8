//! The `front` program: a TCP load balancer for end-to-end tests. See `bbb_e2e_tools::front`.

use std::{
    io::Write as _,
    net::{Ipv4Addr, SocketAddr},
    sync::Arc,
    time::{Duration, Instant},
};

use bbb_e2e_tools::front::{Backend, Event, Front};
use bbb_lifecycle::{Signals, TaskGroup};
use clap::Parser;

/// How long connections may take to end.
const GRACE: Duration = Duration::from_secs(1);

/// A TCP load balancer for nodes. Prints its events with the seconds since its start.
#[derive(Parser, Debug)]
struct Args {
    /// The nodes, as `one=127.0.0.1:1234`.
    #[arg(required = true)]
    nodes: Vec<Backend>,
    /// The address to listen on; port 0 picks a free one.
    #[arg(long, default_value_t = SocketAddr::from((Ipv4Addr::LOCALHOST, 0)))]
    listen: SocketAddr,
    /// A node that does not answer for so long loses its connections.
    #[arg(long = "dead_after_ms", default_value_t = 1500)]
    dead_after_ms: u64,
}

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    let args = Args::parse();
    let tasks = TaskGroup::new("front");
    let mut signals = Signals::listen()?;
    let started = Instant::now();
    let on_event = move |event: Event| {
        // A closed stdout must not stop the load balancer.
        let _written =
            writeln!(std::io::stdout(), "{:8.2} {event}", started.elapsed().as_secs_f64());
    };
    let dead_after = Duration::from_millis(args.dead_after_ms);
    let front =
        Front::start(args.listen, args.nodes, dead_after, Arc::new(on_event), &tasks).await?;
    writeln!(std::io::stdout(), "front listens on {}", front.address)?;
    let _signal = signals.next().await;
    let _left = tasks.shut_down(GRACE).await;
    Ok(())
}
