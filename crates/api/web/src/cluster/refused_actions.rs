//! Finds recent builds that requested a kind of worker which the cluster does not have, for a
//! notice on the front page.
//!
//! The scheduler refuses such actions within seconds, so the queue rarely shows them. They are read
//! from the recorded rows instead.

use std::collections::HashMap;
use std::sync::Mutex;

use bbb_html::{Tone, format};
use bbb_row_index::{Build, BuildFilter, RowIndex};
use bbb_rows::Timestamp;
use bbb_sync::lock;

use crate::listings::{first_non_empty, found_no_worker};
use crate::site::Notice;

const WINDOW_US: i64 = 30 * 60 * 1_000_000;
const MAX_LISTED_BUILDS: usize = 100;
/// How many recent builds with failed actions have their rows read.
const MAX_READ_BUILDS: usize = 5;
/// A build with more actions is skipped, to keep the front page fast.
const MAX_ACTIONS: u64 = 20_000;

/// Caches the worker pool that a build's refused action requested, so that a page refresh does not
/// read the same rows again. `None` means that the build has no refused action.
#[derive(Default)]
pub(super) struct RefusalMemo(Mutex<HashMap<MemoKey, Option<String>>>);

#[derive(Clone, PartialEq, Eq, Hash)]
struct MemoKey {
    invocation: String,
    /// Part of the key, so that a build is read again when another of its actions fails.
    failed_actions: u64,
}

impl RefusalMemo {
    /// A notice for the newest build with a refused action.
    pub(super) async fn notice(&self, index: &RowIndex) -> Option<Notice> {
        let since = Some(Timestamp(Timestamp::now().0 - WINDOW_US));
        let filter = BuildFilter { since, ..BuildFilter::default() };
        let builds = index.builds(&filter, None, MAX_LISTED_BUILDS).await.ok()?.builds;
        let keys: Vec<_> = builds.into_iter().filter_map(key).take(MAX_READ_BUILDS).collect();
        lock(&self.0).retain(|key, _| keys.contains(key));
        for key in keys {
            let known = lock(&self.0).get(&key).cloned();
            let pool = match known {
                Some(pool) => pool,
                None => {
                    let pools = index.map_actions_of(&key.invocation, |row| {
                        found_no_worker(&row).then_some(row.pool)
                    });
                    pools.await.ok()?.pop()
                }
            };
            lock(&self.0).insert(key.clone(), pool.clone());
            if let Some(pool) = pool {
                return Some(refusal_notice(&key.invocation, &pool));
            }
        }
        None
    }
}

/// A build's key in the memo. `None` if no action of it failed, or if it has too many to read.
fn key(Build { row, totals, .. }: Build) -> Option<MemoKey> {
    (totals.failed > 0 && totals.hits + totals.misses() <= MAX_ACTIONS)
        .then_some(MemoKey { invocation: row.invocation, failed_actions: totals.failed })
}

fn refusal_notice(build: &str, pool: &str) -> Notice {
    let pool = first_non_empty([pool, "default"]);
    Notice {
        kind: "refused_actions",
        tone: Tone::Warn,
        title: format!("Build {} found no matching worker in the pool “{pool}”", format::short(build)),
        detail: "Start a node whose --platform has the properties of its failed actions, or change those properties.".to_owned(),
    }
}
