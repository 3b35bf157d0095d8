//! Names the saves, and finds the one that a new runner starts from. `snapshot` and `saving` make a
//! save, and `restore` writes one into a runner.
//!
//! The worker moves a save's blobs through its own stores. The save itself is an entry of `cache
//! save`, which the worker finds and reports with the token of its call. So scopes, distrust,
//! removal and expiry apply to it as to any entry.

mod listing;
pub(crate) mod restore;
mod saving;
mod snapshot;

use std::{
    io,
    sync::Arc,
    time::{Duration, SystemTime},
};

use bbb_digest::{Digest, Function};
use bbb_dyn_async::dyn_async;
use bbb_inventory::ToolList;
use bbb_platform::{
    decimal::format_bytes,
    run::{HOME, SAVE_KEY_PREFIX, SCOPED_SAVE},
};
use bbb_store::CasExt as _;
use bbb_sync::{unix_ms, wall_clock};
use bbb_worker::parts::{BLOCK_BYTES, FolderPart};
use futures::future::try_join_all;
use prost::Message as _;
use serde::{Deserialize, Serialize};
use tokio::time;

use crate::{Runners, call::Call, files::rest_of_second};

/// The folders at the top of a save, which is a stored format, in the order of their names. Each
/// comes from a part of a runner, which a command sees at that path.
const PARTS: [(&str, FolderPart, &str); 3] = [
    ("home", FolderPart::Root, HOME),
    ("image", FolderPart::ImageUpper, "/"),
    ("tmp", FolderPart::Temporary, "/tmp"),
];

/// After this, a job starts without a save.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(5);

/// How long a call waits for the answer whether it may save. Without one, it tries.
const PERMISSION_WAIT: Duration = Duration::from_secs(2);

/// A worker waits for its clock to pass the time of a save, if that takes no longer than this.
const MAX_CLOCK_WAIT: Duration = Duration::from_secs(2);

/// A save may take 1/N of the store, because a worker has it beside the runners that copy it.
const STORE_SHARE: u64 = 4;

/// The most files, folders and symlinks of a save. Each takes about 1 KB of memory.
const MAX_ITEMS: u64 = 500_000;

/// More than the longest list of tools that a worker makes.
const MAX_TOOL_LIST_BYTES: u64 = 32 << 20;

/// The entries of the saves that one caller reaches. Each error is a message for that caller.
#[dyn_async]
pub trait SaveEntries: Send + Sync + 'static {
    /// The cluster's reason, if it says that the caller may not save.
    async fn refusal(&self) -> Option<String>;

    /// The latest save under `key`.
    async fn find(&self, key: &str) -> Result<Option<StoredSave>, String>;

    /// Makes a save whose blobs are stored the latest one of its key.
    async fn report(&self, report: SaveReport) -> Result<(), String>;
}

/// A save as the cluster has it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StoredSave {
    /// The digests of its tree and of its files' attributes.
    pub digests: [Digest; 2],
    /// The size of all files.
    pub content_bytes: u64,
    /// The text that was stored with it.
    pub description: String,
}

/// A new save, and what the cluster needs to have spares of it prepared.
pub struct SaveReport {
    /// The name of the save.
    pub key: String,
    /// Its content.
    pub save: StoredSave,
    /// The action of the call that has made it.
    pub action: Digest,
    /// Equal for the calls whose spares replace each other.
    pub series: u64,
}

#[derive(Clone, PartialEq, Eq)]
pub(crate) struct Save {
    pub(crate) key: String,
    pub(crate) stored: StoredSave,
    pub(crate) description: Description,
}

/// This is stored as JSON, so no field may be renamed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Description {
    /// By its worker's clock, in Unix milliseconds. No file was written later.
    saved_ms: u64,
    /// See [`Lineage::begun_ms`](crate::lineage::Lineage::begun_ms).
    pub(crate) begun_ms: u64,
    /// See [`Call::action_mark`].
    pub(crate) action: String,
    /// What its job has named with `--keep`.
    pub(crate) kept_paths: Vec<String>,
    /// The blob with its [`ToolList`], as `hash/size`. A save from an image has none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    tools: Option<String>,
}

/// Counts the items of a save against its limits.
#[derive(Clone, Copy, Default)]
pub(crate) struct SaveSize {
    items: u64,
    content_bytes: u64,
    /// Each item takes whole blocks.
    pub(crate) disk_bytes: u64,
    pub(crate) max_disk_bytes: u64,
}

impl SaveSize {
    fn add(&mut self, bytes: u64) -> io::Result<()> {
        self.items += 1;
        self.content_bytes += bytes;
        self.disk_bytes += bytes.max(1).next_multiple_of(BLOCK_BYTES);
        if self.items > MAX_ITEMS {
            return Err(io::Error::other(format!("it has over {MAX_ITEMS} files")));
        }
        if self.disk_bytes > self.max_disk_bytes {
            let limit = format_bytes(self.max_disk_bytes);
            let why = format!("it takes over {limit}, a quarter of the worker's --cache_size");
            return Err(io::Error::other(why));
        }
        Ok(())
    }
}

impl Runners {
    pub(crate) fn empty_save(&self) -> SaveSize {
        SaveSize { max_disk_bytes: self.store.limit_bytes() / STORE_SHARE, ..SaveSize::default() }
    }
}

impl Call {
    fn entries(&self) -> Arc<dyn SaveEntries> {
        self.runners.proxy.saves(&self.grant.token, &self.prepared.task().submission.key.instance)
    }

    /// The key of the shared save. With the save's tools, it covers all that decides whether the
    /// files fit a runner. It changes with each `distrust`, because Bazel's state may hold any
    /// writer's results.
    fn shared_key(&self) -> String {
        let prepared = &self.prepared;
        let submission = &self.prepared.task().submission;
        let image = prepared.image.as_ref().map(|image| image.manifest.to_string());
        let fields = serde_json::json!([
            submission.key.instance.as_str(),
            self.options.repository,
            image,
            std::env::consts::ARCH,
            [prepared.user.uid, prepared.user.gid],
            submission.trust_epoch,
        ]);
        format!("{SAVE_KEY_PREFIX}{}", short_hash(&fields.to_string()))
    }

    /// The key under which this call saves.
    fn own_key(&self) -> String {
        self.shared_key() + if self.prepared.loaded.scope().is_empty() { "" } else { SCOPED_SAVE }
    }

    /// Unlike the key, this stays the same when a tag moves.
    fn series(&self) -> u64 {
        let submission = &self.prepared.task().submission;
        let fields = serde_json::json!([
            submission.key.instance.as_str(),
            self.options.repository,
            self.prepared.loaded.options.image,
            Vec::from_iter(submission.requirement.iter()),
        ]);
        u64::from_str_radix(&short_hash(&fields.to_string())[..16], 16).unwrap_or_default()
    }

    /// Stands for this call's action, whose digest must stay private.
    pub(crate) fn action_mark(&self) -> String {
        short_hash(&self.prepared.action_digest().to_string())
    }

    async fn save_refusal(&self) -> Option<String> {
        time::timeout(PERMISSION_WAIT, self.entries().refusal()).await.unwrap_or_default()
    }

    /// The shared save and that of the caller's scope, unless they have expired.
    pub(crate) fn readable_saves(&self) -> impl Future<Output = Result<Vec<Save>, String>> + use<> {
        let entries = self.entries();
        let mut keys = vec![self.shared_key(), self.own_key()];
        keys.dedup();
        let lifetime = 2 * self.runners.worker.settings.save_renewal;
        async move {
            let lookups = try_join_all(keys.iter().map(|key| entries.find(key)));
            let found = time::timeout(LOOKUP_TIMEOUT, lookups).await;
            let found = found.map_err(|_| format!("no answer within {LOOKUP_TIMEOUT:?}"))??;
            let saves = keys.into_iter().zip(found).filter_map(|(key, it)| Save::of(key, it?));
            Ok(saves.filter(|save| age(save.description.begun_ms) < lifetime).collect())
        }
    }

    /// Kept folders only grow, so callers who may save start cold regularly. Only a job's last
    /// call may name `--save`, so each CI job counts as one that saves.
    pub(crate) async fn must_renew(&self, begun_ms: u64) -> bool {
        (self.options.saves || self.options.is_of_ci)
            && !self.grant.is_spare()
            && age(begun_ms) >= self.runners.worker.settings.save_renewal
            && self.save_refusal().await.is_none()
    }

    /// The latest save that the caller may read. The error says why the call starts without one.
    pub(crate) async fn save_to_start_from(&self) -> Result<Save, String> {
        let saves = self.readable_saves().await;
        let saves = saves.map_err(|why| format!("cannot look for a save: {why}"))?;
        let Some(save) = saves.into_iter().max_by_key(|save| save.description.saved_ms) else {
            let image = if self.prepared.has_image() { " and image" } else { "" };
            return Err(format!("no current save fits this repository{image}"));
        };
        let Save { key, description: Description { saved_ms, begun_ms, .. }, .. } = &save;
        if *key == self.own_key() && self.must_renew(*begun_ms).await {
            return Err(format!("to renew the save {key}"));
        }
        self.inherit_tools(&save).await?;
        // The sent files must be newer than the saved ones, also by whole seconds.
        let lead = Duration::from_millis(saved_ms.saturating_sub(unix_ms(wall_clock())));
        if lead > MAX_CLOCK_WAIT {
            return Err(format!(
                "the save {key} is from the future, so the workers' clocks differ"
            ));
        }
        time::sleep(lead).await;
        time::sleep(rest_of_second(SystemTime::UNIX_EPOCH + Duration::from_millis(*saved_ms)))
            .await;
        Ok(save)
    }

    /// Counts the tools of `save` as used by this call, unless this worker has other ones.
    async fn inherit_tools(&self, Save { key, description, .. }: &Save) -> Result<(), String> {
        let Some(tool_use) = self.prepared.host_tools() else { return Ok(()) };
        let stores = self.runners.worker.coordinator.stores_of_caller(self.prepared.task());
        let reading = async {
            let (hash, size) = description.tools.as_ref()?.split_once('/')?;
            let digest = Digest::parse(Function::Sha256, hash, size.parse().ok()?).ok()?;
            ToolList::decode(stores.cas.get_bytes(digest, MAX_TOOL_LIST_BYTES).await.ok()?).ok()
        };
        let list = time::timeout(LOOKUP_TIMEOUT, reading).await.ok().flatten();
        let list = list.ok_or_else(|| format!("cannot read the tools of the save {key}"))?;
        let inherited = tool_use.inherit(list.tools).await;
        inherited.map_err(|tool| format!("{tool} has changed since the save {key}"))
    }
}

impl Save {
    /// `None` for an entry that no worker has made.
    fn of(key: String, stored: StoredSave) -> Option<Self> {
        let description = serde_json::from_str(&stored.description).ok()?;
        Some(Self { key, stored, description })
    }

    pub(crate) fn age_text(&self) -> String {
        match age(self.description.saved_ms).as_secs() {
            seconds @ ..120 => format!("{seconds} s"),
            seconds @ ..7200 => format!("{} min", seconds / 60),
            seconds @ ..172_800 => format!("{} hours", seconds / 3600),
            seconds => format!("{} days", seconds / 86_400),
        }
    }
}

fn age(time_ms: u64) -> Duration {
    Duration::from_millis(unix_ms(wall_clock()).saturating_sub(time_ms))
}

fn short_hash(text: &str) -> String {
    Digest::of(Function::Sha256, text.as_bytes()).hex().as_str()[..20].to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_stored_descriptions_still_open() {
        let [first, second] = [
            include_str!("../../../../tests/released/save-description-1.json"),
            include_str!("../../../../tests/released/save-description-2.json"),
        ];
        let description: Description = serde_json::from_str(first).unwrap();
        assert_eq!(serde_json::to_string(&description).unwrap(), second.trim_end());
    }
}
