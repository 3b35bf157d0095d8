//! Writes a simulated history: Parquet files for past days, and segments of the row archive for the
//! last hour.
//!
//! Usage: `history FOLDER DAYS ACTIONS_PER_DAY`. FOLDER is `insight/v1` of a cache folder or of a
//! copy of a bucket. One worker is slow during the last five days. `scripts/bench analytics` runs
//! this.

mod simulation;

use std::sync::Arc;

use anyhow::{Result, bail};
use bbb_row_archive::{Day, RowArchive, RowWriter};
use bbb_row_index::Compactor;
use bbb_rows::{Recorder, Timestamp};
use object_store::local::LocalFileSystem;

use simulation::Simulation;

const SLOW_DAYS: i64 = 5;
const SEGMENT_ROWS: usize = 2000;

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<()> {
    let arguments: Vec<_> = std::env::args().skip(1).collect();
    let [folder, days, actions] = &arguments[..] else {
        bail!("usage: history FOLDER DAYS ACTIONS_PER_DAY");
    };
    let days: i64 = days.parse()?;
    let actions: u64 = actions.parse()?;
    std::fs::create_dir_all(folder)?;
    let store = RowArchive::new(Arc::new(LocalFileSystem::new_with_prefix(folder)?));
    let compactor = Compactor::new(store.clone());
    let builds = (actions / 500).max(actions.isqrt()).max(1);
    let mut simulation = Simulation::new(0, builds, actions / builds);
    let now = Timestamp::now();
    let today = Day::of(now).0;
    let last_hour = now.0 / 3_600_000_000 - 1;
    for day in today - days..=today {
        if day > today - SLOW_DAYS {
            simulation.conditions.first_worker = 5.0;
        }
        let hours = day * 24..last_hour.min((day + 1) * 24);
        let rows = hours.flat_map(|hour| simulation.hour(hour));
        compactor.import(Day(day), rows.filter(|row| Day::of(row.ts()).0 == day)).await?;
    }
    let row_writer = RowWriter::new(store, Recorder::off(), usize::MAX);
    for rows in simulation.hour(last_hour).chunks(SEGMENT_ROWS) {
        row_writer.append(rows.to_vec()).await;
        row_writer.flush().await?;
    }
    Ok(())
}
