//! The cluster-wide list of shortcut bans. When a recheck finds a wrong result, it bans the
//! shortcut that gave the result: a tool's persistent worker, or the reuse of a command's results.
//! Earlier results of that shortcut become cache misses.
//!
//! Each ban is an object of a [`SyncedList`] below [`ShortcutBans::FOLDER`], and its name alone
//! decides: `ID.json` applies to all clients, and `ID-SCOPE.json` to one scope. `ID` is the id of
//! the tool or command, and `SCOPE` the SHA-256 hash of the scope's name. Bans have scopes because
//! an untrusted action can make a tool misbehave, and must not withdraw the results of other
//! clients.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, Mutex},
    time::{Duration, UNIX_EPOCH},
};

use bbb_digest::{Digest, Function};
use bbb_dyn_async::dyn_async;
use bbb_grpc::execution::ReuseBans;
use bbb_lifecycle::TaskGroup;
use bbb_reads::CommandKey;
use bbb_rows::RecheckRow;
use bbb_store::Provenance;
use bbb_sync::lock;
use bbb_synced_list::{ListRules, SyncedList};
use object_store::ObjectStore;
use serde::{Deserialize, Serialize};
use tokio::{sync::Notify, time::sleep};

use crate::refresh::{MAX_STALENESS, RefreshTrigger};

/// With this many bans, every shortcut counts as banned, so the list stops growing.
const MAX_BANS: usize = 10_000;

/// This node's copy of the cluster's shortcut bans.
#[derive(Debug, Default)]
pub struct ShortcutBans {
    state: Mutex<BanState>,
    refresh: RefreshTrigger,
    has_unsaved: Notify,
}

/// A way to get a result faster than by a plain execution.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Shortcut {
    /// Running a tool as a persistent worker.
    PersistentWorker,
    /// Answering an action with the result of another action of the same command.
    Reuse,
}

#[derive(Debug, Default)]
struct BanState {
    /// All bans, by object name. Deleting an object lifts no ban: the node stores it again.
    known: BTreeMap<String, Evidence>,
    /// The bans that this node has added and not stored yet.
    unsaved: BTreeMap<String, Evidence>,
    /// The bans whose objects were found deleted, until `take_losses` reports them.
    deleted: BTreeSet<String>,
    is_loaded: bool,
}

/// The content of a ban's object, which tells operators its cause. This is a stored format.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
struct Evidence {
    /// In Unix seconds.
    since: u64,
    mnemonic: String,
    /// The action whose result differed, as `hash/size`.
    action: String,
}

struct BanListRules;

impl ListRules for BanListRules {
    type Entry = Evidence;

    /// An unreadable object is still a ban, because its name alone decides.
    fn parse(_name: &str, bytes: &[u8]) -> Option<Evidence> {
        Some(serde_json::from_slice(bytes).unwrap_or_default())
    }
}

impl ShortcutBans {
    /// The folder of the bans, in the bucket and in `--cache_dir`. Stored names and messages call a
    /// banned tool "cold".
    pub const FOLDER: &str = "cold-tools/v1";

    /// Follows the bans in `store` in a task of `tasks`. If `store` is in a bucket, `disk` keeps
    /// copies, from which deleted bans are restored.
    pub fn start(
        store: Arc<dyn ObjectStore>,
        disk: Option<Arc<dyn ObjectStore>>,
        tasks: &TaskGroup,
    ) -> Arc<Self> {
        let list = SyncedList::new(BanListRules, store, disk);
        let bans = Arc::new(Self::default());
        let followed = Arc::clone(&bans);
        tasks.spawn_until_stop("cold tools", async move { followed.run(list).await });
        bans
    }

    /// Whether `tool` must run as a plain command for `scope`, which is empty for none. The results
    /// of its persistent workers are then cache misses.
    pub async fn bans_persistent_worker(&self, tool: &str, scope: &str) -> bool {
        self.is_banned(tool, scope).await
    }

    /// Whether the results of `command` must not be reused for `scope`, which is empty for none.
    pub async fn bans_reuse(&self, command: &str, scope: &str) -> bool {
        self.is_banned(command, scope).await
    }

    /// Fails safe: every shortcut is banned until the list has been read once.
    async fn is_banned(&self, id: &str, scope: &str) -> bool {
        self.refresh_if_old().await;
        let names = ["", scope].map(|scope| object_name(id, scope));
        let state = lock(&self.state);
        !state.is_loaded
            || state.known.len() >= MAX_BANS
            || names.iter().any(|name| state.known.contains_key(name))
    }

    /// Bans the shortcut that `writer`, the provenance of a wrong result, names: on this node at
    /// once, and on other nodes once the ban is stored.
    pub fn ban_shortcut_of(&self, writer: &Provenance, row: &RecheckRow) {
        let name = match &writer.reused {
            Some(reused) => object_name(&reused.command, &reused.scope),
            None => object_name(&writer.persistent_tool, &writer.scope),
        };
        let evidence = Evidence {
            since: now_seconds(),
            mnemonic: row.mnemonic.clone(),
            action: row.action.clone(),
        };
        let mut state = lock(&self.state);
        if !state.known.contains_key(&name) {
            state.known.insert(name.clone(), evidence.clone());
            state.unsaved.insert(name, evidence);
            self.has_unsaved.notify_one();
        }
    }

    /// Reads the bans of other nodes, if this copy is stale.
    pub async fn refresh_if_old(&self) {
        self.refresh.request_if_old().await;
    }

    /// A message for each ban whose object was found deleted since the last call.
    pub async fn take_losses(&self) -> Vec<String> {
        if lock(&self.state).known.is_empty() {
            return Vec::new();
        }
        self.refresh_if_old().await;
        let deleted = std::mem::take(&mut lock(&self.state).deleted).into_iter();
        deleted.map(|name| format!("the cold tool {name} was deleted, and stays cold")).collect()
    }

    /// A message for each ban of `shortcut` that is at most `within` old.
    pub fn describe(&self, shortcut: Shortcut, within: Duration) -> Vec<String> {
        let from = now_seconds().saturating_sub(within.as_secs());
        let state = lock(&self.state);
        let recent = state.known.iter().filter(|(name, evidence)| {
            name.starts_with(CommandKey::ID_PREFIX) == (shortcut == Shortcut::Reuse)
                && evidence.since >= from
        });
        let noun = if shortcut == Shortcut::Reuse { "command" } else { "tool" };
        let describe = |(name, Evidence { mnemonic, action, .. }): (&String, &Evidence)| {
            let tool = name.split(['-', '.']).next().unwrap_or_default();
            let scope = if name.contains('-') { " of one scope" } else { "" };
            let kind = format!("{} action", mnemonic.escape_debug());
            format!("the {noun} {tool} differed in the {} {action}{scope}", kind.trim_start())
        };
        recent.map(describe).collect()
    }

    async fn run(&self, mut list: SyncedList<BanListRules>) {
        let mut was_failing = false;
        loop {
            let synced = self.save(&mut list).await.and(self.load(&mut list).await);
            if let (Err(error), false) = (&synced, was_failing) {
                let error = format!("{error:#}");
                tracing::warn!(
                    id = "cold_tools_unreadable",
                    error,
                    "Failed to read or store the cold tools; trying again. Persistent workers and reuse are off until the list has been read once. Check access to cold-tools/v1/ in the bucket and in --cache_dir"
                );
            }
            was_failing = synced.is_err();
            self.refresh.mark_done();
            tokio::select! {
                () = self.refresh.until_requested() => {}
                () = self.has_unsaved.notified() => {}
                () = sleep(MAX_STALENESS), if was_failing => {}
            }
        }
    }

    async fn save(&self, list: &mut SyncedList<BanListRules>) -> anyhow::Result<()> {
        let unsaved = lock(&self.state).unsaved.clone();
        for (name, evidence) in unsaved {
            list.put(name.clone(), evidence).await?;
            lock(&self.state).unsaved.remove(&name);
        }
        Ok(())
    }

    async fn load(&self, list: &mut SyncedList<BanListRules>) -> anyhow::Result<()> {
        let pulled = list.pull().await;
        {
            let mut state = lock(&self.state);
            state.is_loaded |= pulled.is_ok();
            if list.take_change() {
                state.known.extend(list.entries().clone());
            }
        }
        pulled?;
        if !list.entries().is_empty() {
            list.update_copies().await;
        }
        let restored = list.restore().await;
        lock(&self.state).deleted.extend(list.gone().keys().cloned());
        Ok(restored.map(drop)?)
    }
}

#[dyn_async]
impl ReuseBans for ShortcutBans {
    async fn is_banned(&self, command: &str, scope: &str) -> bool {
        self.bans_reuse(command, scope).await
    }
}

fn object_name(id: &str, scope: &str) -> String {
    if scope.is_empty() {
        return format!("{id}.json");
    }
    format!("{id}-{}.json", Digest::of(Function::Sha256, scope.as_bytes()).hex().as_str())
}

fn now_seconds() -> u64 {
    UNIX_EPOCH.elapsed().unwrap_or_default().as_secs()
}

#[cfg(test)]
mod tests {
    use object_store::{
        ObjectStore, ObjectStoreExt as _, local::LocalFileSystem, memory::InMemory,
    };

    use super::*;

    async fn loaded(store: impl ObjectStore, disk: Option<&InMemory>) -> ShortcutBans {
        let disk = disk.map(|disk| Arc::new(disk.clone()) as _);
        let bans = ShortcutBans::default();
        bans.load(&mut SyncedList::new(BanListRules, Arc::new(store), disk)).await.unwrap();
        bans.refresh.mark_done();
        bans
    }

    #[tokio::test]
    async fn a_disk_restores_a_cold_tool_that_was_deleted_while_no_node_ran() {
        let [bucket, emptied, disk] = [(); 3].map(|()| InMemory::new());
        bucket.put(&"tool.json".into(), "{}".into()).await.unwrap();
        loaded(bucket, Some(&disk)).await;
        let losses = loaded(emptied.clone(), Some(&disk)).await.take_losses().await;
        assert_eq!(losses, ["the cold tool tool.json was deleted, and stays cold"]);
        assert!(loaded(emptied, None).await.bans_persistent_worker("tool", "").await);
    }

    #[tokio::test]
    async fn the_released_sample_makes_one_tool_cold_for_all_and_one_for_its_scope() {
        let sample = concat!(env!("CARGO_MANIFEST_DIR"), "/../../../tests/released/cold-tools-1");
        let bans = loaded(LocalFileSystem::new_with_prefix(sample).unwrap(), None).await;
        for (digit, expected) in [("a", [true; 3]), ("b", [false, true, false]), ("c", [false; 3])]
        {
            for (scope, expected) in ["", "pull/1", "pull/2"].into_iter().zip(expected) {
                assert_eq!(
                    bans.bans_persistent_worker(&digit.repeat(32), scope).await,
                    expected,
                    "{digit} {scope}"
                );
            }
        }
        let first = format!(
            "the tool {} differed in the Javac action {}/142",
            "a".repeat(32),
            "0".repeat(64)
        );
        assert_eq!(bans.describe(Shortcut::PersistentWorker, Duration::MAX)[0], first);
        assert_eq!(bans.describe(Shortcut::PersistentWorker, Duration::from_secs(60)), [""; 0]);
    }
}
