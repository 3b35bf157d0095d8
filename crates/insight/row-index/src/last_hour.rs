//! The builds of the last hour, which the web UI's overview and `status` both count.

use bbb_rows::{BuildStatus, Timestamp};

use crate::{
    ActionTotals, Build, BuildFilter, Result, RowIndex, build::repeated_ids, rollup::HOUR_US,
};

/// The most builds that are read.
const MAX_BUILDS: usize = 1000;

/// The builds and calls that have started in the last hour.
#[derive(Debug)]
pub struct LastHour {
    /// The latest first.
    pub listed: Vec<Build>,
    /// Whether the hour had more builds than were read.
    pub truncated: bool,
}

impl RowIndex {
    /// Reads the builds of the last hour.
    pub async fn last_hour(&self) -> Result<LastHour> {
        let since = Some(Timestamp(Timestamp::now().0 - HOUR_US.cast_signed()));
        let filter = BuildFilter { since, ..BuildFilter::default() };
        let mut page = self.builds(&filter, None, MAX_BUILDS).await?;
        // For the attempts of a reused id, the list has only the client's counts, and no times.
        let ids = page.builds.iter().map(|build| build.row.invocation.clone()).collect();
        let repeated = self.read(move |db| repeated_ids::among(db, ids)).await?;
        for build in &mut page.builds {
            if repeated.contains(&build.row.invocation) {
                build.totals = self.action_totals(&build.row.invocation).await?;
            }
        }
        Ok(LastHour { listed: page.builds, truncated: page.next.is_some() })
    }
}

impl LastHour {
    /// The number of builds.
    pub fn builds(&self) -> u64 {
        self.counted().count() as u64
    }

    /// The number of calls.
    pub fn calls(&self) -> u64 {
        self.listed.len() as u64 - self.builds()
    }

    /// How many builds have failed.
    pub fn failed(&self) -> u64 {
        self.counted().filter(|build| build.row.status == BuildStatus::Failed).count() as u64
    }

    /// The sum of a value over the actions of all builds.
    pub fn sum(&self, value: fn(&ActionTotals) -> u64) -> u64 {
        self.listed.iter().map(|build| value(&build.totals)).sum()
    }

    fn counted(&self) -> impl Iterator<Item = &Build> {
        self.listed.iter().filter(|build| !build.is_call())
    }
}
