//! The tools that gave a wrong result as persistent workers. They run as plain commands, and their warm results are misses.
//!
//! Each is an entry of a [`SyncedList`] below [`ColdTools::FOLDER`]. The name alone makes the tool
//! cold: `TOOL.json` for all clients, `TOOL-SCOPE.json` for one scope, with the SHA-256 hash of the scope's name. A scope's
//! action can make a tool misbehave, and must not withdraw the results of others.
//!
//! A command whose reuse was wrong is on the same list, with its id in the place of `TOOL`.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, Mutex},
    time::{Duration, UNIX_EPOCH},
};

use bbb_bucket::Bucket;
use bbb_digest::{Digest, Function};
use bbb_disk::Disk;
use bbb_grpc::execution::StoppedCommands;
use bbb_lifecycle::TaskGroup;
use bbb_reads::CommandKey;
use bbb_rows::RecheckRow;
use bbb_store::Provenance;
use bbb_sync::lock;
use bbb_synced_list::{ListRules, SyncedList};
use serde::{Deserialize, Serialize};
use tokio::{sync::Notify, time::sleep};

use super::refresh::{MAX_AGE, Refresh};

/// With this many objects all tools count as cold, so no more are added.
const MAX_TOOLS: usize = 10_000;

/// This node's copy of the list.
#[derive(Debug, Default)]
pub(crate) struct ColdTools {
    state: Mutex<ColdState>,
    refresh: Refresh,
    has_unsaved: Notify,
}

/// The two kinds of entries.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Listed {
    Tools,
    Commands,
}

#[derive(Debug, Default)]
struct ColdState {
    /// By object name. A missing object removes nothing, and is stored again.
    known: BTreeMap<String, Evidence>,
    /// Those that this node has found and not stored yet.
    unsaved: BTreeMap<String, Evidence>,
    /// Those whose objects were found deleted, until that is reported.
    deleted: BTreeSet<String>,
    is_loaded: bool,
}

/// The content of an object, for the operator. This is a stored format.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
struct Evidence {
    /// In Unix seconds.
    since: u64,
    mnemonic: String,
    /// The action whose result differed, as `hash/size`.
    action: String,
}

struct ColdRules;

impl ListRules for ColdRules {
    type Entry = Evidence;

    fn parse(_name: &str, bytes: &[u8]) -> Option<Evidence> {
        Some(serde_json::from_slice(bytes).unwrap_or_default())
    }
}

impl ColdTools {
    /// In the bucket and in `--cache_dir`.
    pub(crate) const FOLDER: &str = "cold-tools/v1";

    /// Follows the stored list in a task of `tasks`.
    pub(crate) fn start(
        bucket: Option<&Arc<Bucket>>,
        disk: &Disk,
        tasks: &TaskGroup,
    ) -> anyhow::Result<Arc<Self>> {
        let folder = |bucket| crate::insight::objects(bucket, disk, Self::FOLDER);
        let list =
            SyncedList::new(ColdRules, folder(bucket)?, bucket.map(|_| folder(None)).transpose()?);
        let tools = Arc::new(Self::default());
        let followed = Arc::clone(&tools);
        tasks.spawn_until_stop("cold tools", async move { followed.run(list).await });
        Ok(tools)
    }

    /// Whether `tool` is cold for `scope`, which is empty for none. Until the list has been read once, all tools are.
    pub(crate) async fn contains(&self, tool: &str, scope: &str) -> bool {
        self.refresh_if_old().await;
        let names = ["", scope].map(|scope| object_name(tool, scope));
        let state = lock(&self.state);
        !state.is_loaded
            || state.known.len() >= MAX_TOOLS
            || names.iter().any(|name| state.known.contains_key(name))
    }

    /// Makes the tool of `writer` cold, or stops the reuse of its command: here at once, and on other nodes once it is stored.
    pub(crate) fn add(&self, writer: &Provenance, row: &RecheckRow) {
        let name = match &writer.reused {
            Some(reused) => object_name(&reused.command, &reused.scope),
            None => object_name(&writer.warm_tool, &writer.scope),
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

    /// Catches up with the other nodes.
    pub(crate) async fn refresh_if_old(&self) {
        self.refresh.request_if_old().await;
    }

    /// Words for each object that was found deleted since the last call.
    pub(crate) async fn take_losses(&self) -> Vec<String> {
        if lock(&self.state).known.is_empty() {
            return Vec::new();
        }
        self.refresh_if_old().await;
        let deleted = std::mem::take(&mut lock(&self.state).deleted).into_iter();
        deleted.map(|name| format!("the cold tool {name} was deleted, and stays cold")).collect()
    }

    /// Words for each tool or command that was added `within` this time.
    pub(crate) fn describe(&self, listed: Listed, within: Duration) -> Vec<String> {
        let from = now_seconds().saturating_sub(within.as_secs());
        let state = lock(&self.state);
        let recent = state.known.iter().filter(|(name, evidence)| {
            name.starts_with(CommandKey::ID_PREFIX) == (listed == Listed::Commands)
                && evidence.since >= from
        });
        let noun = if listed == Listed::Commands { "command" } else { "tool" };
        let describe = |(name, Evidence { mnemonic, action, .. }): (&String, &Evidence)| {
            let tool = name.split(['-', '.']).next().unwrap_or_default();
            let scope = if name.contains('-') { " of one scope" } else { "" };
            let kind = format!("{} action", mnemonic.escape_debug());
            format!("the {noun} {tool} differed in the {} {action}{scope}", kind.trim_start())
        };
        recent.map(describe).collect()
    }

    async fn run(&self, mut list: SyncedList<ColdRules>) {
        let mut was_failing = false;
        loop {
            let synced = self.save(&mut list).await.and(self.load(&mut list).await);
            if let (Err(error), false) = (&synced, was_failing) {
                let error = format!("{error:#}");
                tracing::warn!(error, "Failed to read or store the cold tools; trying again");
            }
            was_failing = synced.is_err();
            self.refresh.mark_done();
            tokio::select! {
                () = self.refresh.until_requested() => {}
                () = self.has_unsaved.notified() => {}
                () = sleep(MAX_AGE), if was_failing => {}
            }
        }
    }

    async fn save(&self, list: &mut SyncedList<ColdRules>) -> anyhow::Result<()> {
        let unsaved = lock(&self.state).unsaved.clone();
        for (name, evidence) in unsaved {
            list.put(name.clone(), evidence).await?;
            lock(&self.state).unsaved.remove(&name);
        }
        Ok(())
    }

    async fn load(&self, list: &mut SyncedList<ColdRules>) -> anyhow::Result<()> {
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

#[tonic::async_trait]
impl StoppedCommands for ColdTools {
    async fn contains(&self, command: &str, scope: &str) -> bool {
        Self::contains(self, command, scope).await
    }
}

fn object_name(tool: &str, scope: &str) -> String {
    if scope.is_empty() {
        return format!("{tool}.json");
    }
    format!("{tool}-{}.json", Digest::of(Function::Sha256, scope.as_bytes()).hex().as_str())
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

    async fn loaded(store: impl ObjectStore, disk: Option<&InMemory>) -> ColdTools {
        let disk = disk.map(|disk| Arc::new(disk.clone()) as _);
        let tools = ColdTools::default();
        tools.load(&mut SyncedList::new(ColdRules, Arc::new(store), disk)).await.unwrap();
        tools.refresh.mark_done();
        tools
    }

    #[tokio::test]
    async fn a_disk_restores_a_cold_tool_that_was_deleted_while_no_node_ran() {
        let [bucket, emptied, disk] = [(); 3].map(|()| InMemory::new());
        bucket.put(&"tool.json".into(), "{}".into()).await.unwrap();
        loaded(bucket, Some(&disk)).await;
        let losses = loaded(emptied.clone(), Some(&disk)).await.take_losses().await;
        assert_eq!(losses, ["the cold tool tool.json was deleted, and stays cold"]);
        assert!(loaded(emptied, None).await.contains("tool", "").await);
    }

    #[tokio::test]
    async fn the_released_sample_makes_one_tool_cold_for_all_and_one_for_its_scope() {
        let sample = concat!(env!("CARGO_MANIFEST_DIR"), "/../../tests/released/cold-tools-1");
        let tools = loaded(LocalFileSystem::new_with_prefix(sample).unwrap(), None).await;
        for (digit, expected) in [("a", [true; 3]), ("b", [false, true, false]), ("c", [false; 3])]
        {
            for (scope, expected) in ["", "pull/1", "pull/2"].into_iter().zip(expected) {
                assert_eq!(
                    tools.contains(&digit.repeat(32), scope).await,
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
        assert_eq!(tools.describe(Listed::Tools, Duration::MAX)[0], first);
        assert_eq!(tools.describe(Listed::Tools, Duration::from_secs(60)), [""; 0]);
    }
}
