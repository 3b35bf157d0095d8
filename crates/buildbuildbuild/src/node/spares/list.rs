//! The list of the calls that have made shared saves. Each is an object whose name begins with its
//! time, and the leader deletes all but the latest of each series.

use std::{collections::HashSet, sync::Arc, time::Duration};

use bbb_digest::{Digest, Function, InstanceName};
use bbb_grpc::execution::SavingCall;
use bbb_lifecycle::TaskGroup;
use bbb_scheduler::{SPARE, Snapshot};
use bbb_sync::{unix_ms, wall_clock};
use bbb_synced_list::{ListRules, ObjectFolder, SyncedList};
use object_store::ObjectStore;
use serde::{Deserialize, Serialize};
use tokio::{
    sync::mpsc,
    time::{Instant, timeout},
};

/// The folder of the objects.
pub(in crate::node) const FOLDER: &str = "scheduler/spares-v1";

/// So many saves have spares, the latest first.
const MAX_SAVES: usize = 8;

/// No save is used for longer.
const MAX_AGE: Duration = Duration::from_hours(14 * 24);

/// How many calls may wait for their objects to be written.
const MAX_UNWRITTEN: usize = 64;

/// Only a call adds to the list. So the leader reads it only while calls begin and end, and for
/// [`READ_FOR`] afterwards. An idle cluster makes no request.
const READ_EVERY: Duration = Duration::from_secs(3);
const READ_FOR: Duration = Duration::from_secs(30);

/// The leader goes on with the known entries after this.
const READ_TIMEOUT: Duration = Duration::from_secs(20);

/// This is stored as JSON, so no field may be renamed.
#[derive(Clone, Serialize, Deserialize)]
struct StoredCall {
    instance: String,
    /// The SHA-256 digest of the action.
    hash: String,
    size: i64,
    series: String,
    /// In Unix milliseconds.
    saved_ms: u64,
}

struct Rules;

#[derive(Debug)]
pub(super) struct ListWriter(mpsc::Sender<SavingCall>);

/// The leader's view of the list.
pub(super) struct SaveList {
    list: SyncedList<Rules>,
    /// `None` if the list must be read at once.
    read_at: Option<Instant>,
    /// The start and the state of each runner of a job, and since when these have not changed.
    calls: (Vec<(u64, bool)>, Option<Instant>),
}

/// Starts the task that adds the calls which are sent to it.
pub(super) fn spawn_writer(store: Arc<dyn ObjectStore>, tasks: &TaskGroup) -> ListWriter {
    let (sender, mut calls) = mpsc::channel(MAX_UNWRITTEN);
    let folder = ObjectFolder(store);
    let stop = tasks.stop();
    tasks.spawn("list of saves", async move {
        loop {
            let call = tokio::select! {
                biased;
                Some(call) = calls.recv() => StoredCall::of(&call),
                () = stop.requested() => return,
            };
            let name = format!("{:015}-{}.json", call.saved_ms, call.series);
            let json = serde_json::to_vec(&call).unwrap_or_default();
            if let Err(error) = folder.put(&name, json).await {
                tracing::info!(%error, "Failed to list a save of run; it gets no spare runners");
            }
        }
    });
    ListWriter(sender)
}

impl bbb_tool_caches::SaveList for ListWriter {
    fn add(&self, instance: &InstanceName, action: Digest, series: u64) {
        let _full = self.0.try_send(SavingCall { instance: instance.clone(), action, series });
    }
}

impl SaveList {
    pub(super) fn new(store: Arc<dyn ObjectStore>) -> Self {
        Self { list: SyncedList::new(Rules, store, None), read_at: None, calls: Default::default() }
    }

    /// Makes a node that becomes the leader read the list.
    pub(super) const fn mark_outdated(&mut self) {
        self.read_at = None;
    }

    /// The calls whose saves are to have spares, the latest first.
    pub(super) async fn latest(&mut self, snapshot: &Snapshot) -> Vec<SavingCall> {
        let runners = snapshot.workers.iter().flat_map(|worker| &worker.runners);
        let of_jobs = runners.filter(|runner| runner.identity != SPARE);
        let calls = Vec::from_iter(of_jobs.map(|runner| (runner.called_ms, runner.is_busy)));
        if calls != self.calls.0 {
            self.calls = (calls, Some(Instant::now()));
        }
        let may_have_changed = self.calls.1.is_some_and(|since| since.elapsed() < READ_FOR);
        if self.read_at.is_none_or(|at| may_have_changed && at.elapsed() >= READ_EVERY) {
            let read = timeout(READ_TIMEOUT, self.read_and_trim()).await;
            self.read_at = Some(Instant::now());
            if !matches!(read, Ok(Ok(()))) {
                self.calls.1 = self.read_at;
            }
        }
        self.current().into_iter().filter_map(|(_, call)| call.parsed()).collect()
    }

    async fn read_and_trim(&mut self) -> Result<(), bbb_synced_list::Error> {
        self.list.pull().await?;
        let current = self.current();
        let is_obsolete = |name: &&String| current.iter().all(|(it, _)| it != name);
        let obsolete = self.list.entries().keys().filter(is_obsolete).cloned().collect();
        self.list.delete(obsolete).await
    }

    fn current(&self) -> Vec<(&String, &StoredCall)> {
        let mut seen = HashSet::new();
        let oldest_ms = unix_ms(wall_clock()).saturating_sub(MAX_AGE.as_millis() as u64);
        let latest_first = self.list.entries().iter().rev();
        let current =
            latest_first.filter(|(_, it)| it.saved_ms > oldest_ms && seen.insert(&it.series));
        current.take(MAX_SAVES).collect()
    }
}

impl ListRules for Rules {
    type Entry = StoredCall;

    fn parse(_: &str, bytes: &[u8]) -> Option<StoredCall> {
        serde_json::from_slice(bytes).ok()
    }

    fn survives_deletion(_: &str, _: &StoredCall) -> bool {
        false
    }
}

impl StoredCall {
    fn of(SavingCall { instance, action, series }: &SavingCall) -> Self {
        Self {
            instance: instance.to_string(),
            hash: action.hex().to_string(),
            size: action.size_bytes().cast_signed(),
            series: format!("{series:016x}"),
            saved_ms: unix_ms(wall_clock()),
        }
    }

    fn parsed(&self) -> Option<SavingCall> {
        Some(SavingCall {
            instance: self.instance.parse().ok()?,
            action: Digest::parse(Function::Sha256, &self.hash, self.size).ok()?,
            series: u64::from_str_radix(&self.series, 16).ok()?,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_stored_call_never_changes() {
        let sample = include_str!("../../../../../tests/released/saving-call-1.json").trim_end();
        let stored = Rules::parse("", sample.as_bytes()).unwrap();
        let again =
            StoredCall { saved_ms: stored.saved_ms, ..StoredCall::of(&stored.parsed().unwrap()) };
        assert_eq!(serde_json::to_string(&again).unwrap(), sample);
    }
}
