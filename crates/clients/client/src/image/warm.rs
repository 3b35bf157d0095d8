//! `image warm`: runs one empty action in the image on each worker, which leaves the image unpacked
//! there.

use anyhow::Context as _;
use bbb_action_diff::Printable;
use bbb_digest::InstanceName;
use bbb_platform::names::{IMAGE, WORKER};
use futures::{StreamExt as _, stream};
use serde_json::Value;

use crate::{connection::Connection, remote_command::RemoteCommand};

/// How many workers are warmed at once. A connection has a bounded number of streams.
const CONCURRENT_WORKERS: usize = 64;

pub(super) async fn run(
    connection: &Connection,
    instance: &InstanceName,
    image: &str,
) -> anyhow::Result<()> {
    let workers = workers(connection).await?;
    let warmed = stream::iter(&workers).map(async |worker| {
        // The program need not exist in the image: any exit code shows that the image is ready.
        let properties = [(IMAGE, image), (WORKER, worker)].into();
        let command = RemoteCommand { instance, arguments: &["true"], properties, label: worker };
        let outcome = command.run(connection).await;
        let what = outcome.as_ref().map_or_else(|error| format!("{error:#}"), |_| "ready".into());
        crate::print(&format!("{}: {}\n", Printable(worker), Printable(&what)));
        outcome.is_ok()
    });
    let outcomes: Vec<bool> = warmed.buffer_unordered(CONCURRENT_WORKERS).collect().await;
    let failed = outcomes.iter().filter(|is_ready| !**is_ready).count();
    anyhow::ensure!(failed == 0, "the image is not ready on {failed} of {} workers", workers.len());
    Ok(())
}

/// The names of the workers that can run images.
async fn workers(connection: &Connection) -> anyhow::Result<Vec<String>> {
    let cluster: Value = serde_json::from_str(&connection.get_text("/cluster").await?)?;
    let work = &cluster["work"];
    let all = work["workers"].as_array();
    let all = all.with_context(|| format!("cannot list the workers: {}", work["error"]))?;
    let able =
        all.iter().filter(|worker| worker["runs_images"] == true && worker["draining"] == false);
    let names: Vec<_> =
        able.filter_map(|worker| worker["name"].as_str()).map(str::to_owned).collect();
    anyhow::ensure!(!names.is_empty(), "no worker can run images; each says why when it starts");
    Ok(names)
}
