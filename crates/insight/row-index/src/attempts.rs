//! Finds the other attempts of a build, to which its page links: invocations that were given the
//! same id, and Bazel's automatic retries after a cache eviction.

use bbb_rows::{ActionRow, InvocationAttemptId, MAX_INVOCATION_ATTEMPTS};
use rusqlite::Connection;

use crate::{
    build::{self, ActionTotals, Build, read_summary, retries, with_status},
    error::Result,
    index::RowIndex,
};

/// The most attempts that are returned.
const MAX_ATTEMPTS: usize = 2 * MAX_INVOCATION_ATTEMPTS;

/// The attempts to run one command.
#[derive(Clone, Debug, Default)]
pub struct Attempts {
    /// The earliest first. Nearly every command has only one.
    pub builds: Vec<Build>,
    /// If several attempts have the invocation id that was asked for, the sums of the action rows
    /// of all of them. [`RowIndex::action_totals`] has those of one.
    pub shared_totals: Option<ActionTotals>,
}

impl RowIndex {
    /// All attempts of the invocation in this [`InvocationAttemptId`], with the builds that repeat
    /// them or that they repeat.
    pub async fn attempts(&self, id: &str) -> Result<Attempts> {
        let invocation = InvocationAttemptId::parse(id.trim()).invocation.to_owned();
        self.read(move |db| match attempts(db, &invocation)? {
            none if none.builds.is_empty() => attempts(db, &invocation.to_ascii_lowercase()),
            found => Ok(found),
        })
        .await
    }

    /// The sums of the action rows of one attempt. This reads the rows.
    pub async fn action_totals(&self, id: &str) -> Result<ActionTotals> {
        let add = |totals: &mut ActionTotals, row: ActionRow| totals.add(ActionTotals::of(&row));
        self.fold_actions_of(id, add).await
    }
}

fn attempts(db: &Connection, invocation: &str) -> rusqlite::Result<Attempts> {
    let Some(summary) = read_summary(db, invocation)? else { return Ok(Attempts::default()) };
    let totals = summary.own_totals();
    let same_id = summary.into_builds().into_iter().map(|build| with_status(db, build));
    let mut builds = same_id.collect::<rusqlite::Result<Vec<_>>>()?;
    let shared_totals = (builds.len() > 1).then_some(totals);
    // Follows the links between repeated builds in both directions. `builds` is also the work list.
    let mut visited = 0;
    while let Some(build) = builds.get(visited).filter(|_| builds.len() < MAX_ATTEMPTS) {
        let linked = [retries::previous(db, &build.row)?, retries::next(db, &build.row)?];
        for id in linked.into_iter().flatten() {
            if builds.iter().all(|build| build.row.invocation != id) {
                builds.extend(build::get(db, &id)?);
            }
        }
        visited += 1;
    }
    builds.sort_by_key(|build| build.row.ts);
    Ok(Attempts { builds, shared_totals })
}
