//! Names the saves, and finds the one that a new runner starts from.
//!
//! A save is an entry of `cache save`, which the worker reads and writes with the token of its
//! call. So scopes, distrust, removal and expiry apply to it as to any entry.

use std::{
    path::Path,
    sync::{Arc, atomic::Ordering},
    time::{Duration, SystemTime},
};

use bbb_digest::{Digest, Function};
use bbb_dyn_async::dyn_async;
use bbb_platform::run::{SAVE_KEY_PREFIX, SCOPED_SAVE};
use futures::future::try_join_all;
use serde::{Deserialize, Serialize};
use tokio::time;

use super::{Runners, call::Call, origin::Lineage, runner::rest_of_second};
use crate::run::persistent::root::saved::SaveLimits;

/// After this, a job starts without a save.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(5);

/// A worker waits for its clock to pass the time of a save, if that takes no longer than this.
const MAX_CLOCK_WAIT: Duration = Duration::from_secs(2);

/// A save may take 1/N of the store, because a worker has it beside the runners that copy it.
const STORE_SHARE: u64 = 4;

/// A restore needs about 1 KB of memory for each.
const MAX_ITEMS: usize = 500_000;

/// The saves that one caller reaches. Each error is a message for that caller.
#[dyn_async]
pub trait SaveStore: Send + Sync + 'static {
    /// The cluster's reason, if it says that the caller may not save.
    async fn refusal(&self) -> Option<String>;

    /// The latest save under `key`.
    async fn find(&self, key: &str) -> Result<Option<StoredSave>, String>;

    /// Stores `folder` under `key`, and also returns how many bytes the cluster lacked. Blocks.
    fn upload(
        &self,
        key: String,
        folder: &Path,
        description: String,
    ) -> Result<(StoredSave, u64), String>;

    /// Makes `folder` equal to `save`, unless that has more than `max_items`. Blocks.
    fn download(&self, save: &StoredSave, folder: &Path, max_items: usize) -> Result<(), String>;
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

#[derive(Clone)]
pub(super) struct Save {
    pub(super) key: String,
    pub(super) stored: StoredSave,
    pub(super) description: Description,
}

/// This is stored as JSON, so no field may be renamed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Description {
    /// By its worker's clock, in Unix milliseconds. No cache was written later.
    pub(super) saved_ms: u64,
    /// See [`Lineage::begun_ms`].
    pub(super) begun_ms: u64,
    /// That of the call which has made it; empty without a policy.
    pub(super) identity: String,
    /// See [`Call::action_mark`].
    pub(super) action: String,
    /// What its job has named with `--keep`.
    pub(super) kept_paths: Vec<String>,
}

impl Runners {
    pub(super) fn save_limits(&self) -> SaveLimits {
        SaveLimits { bytes: self.store.limit_bytes() / STORE_SHARE, items: MAX_ITEMS }
    }
}

impl Call {
    pub(super) fn save_store(&self) -> Arc<dyn SaveStore> {
        self.runners.proxy.saves(&self.grant.token, &self.prepared.task().submission.key.instance)
    }

    /// The key of the shared save. It covers all that decides whether the caches fit a runner, and
    /// changes with each `distrust`, because a cache may hold any writer's results.
    pub(super) fn shared_key(&self) -> String {
        let (prepared, submission) = (&self.prepared, &self.prepared.task().submission);
        let image = prepared.image.as_ref().map(|image| image.manifest.to_string());
        let fields = serde_json::json!([
            submission.key.instance.as_str(),
            self.options.repository,
            image.or_else(|| prepared.host_tools().map(str::to_owned)),
            std::env::consts::ARCH,
            [prepared.user.uid, prepared.user.gid],
            submission.trust_epoch,
        ]);
        format!("{SAVE_KEY_PREFIX}{}", short_hash(&fields.to_string()))
    }

    /// The key under which this call saves.
    pub(super) fn own_key(&self) -> String {
        self.shared_key() + if self.prepared.loaded.scope().is_empty() { "" } else { SCOPED_SAVE }
    }

    /// The name of the worker's copy of the save under `key`. All scopes have the same keys.
    pub(super) fn copy_name(&self, key: &str) -> String {
        let scope = if key.ends_with(SCOPED_SAVE) { self.prepared.loaded.scope() } else { "" };
        format!("{key}{scope}")
    }

    /// Stands for this call's action, whose digest must stay private.
    pub(super) fn action_mark(&self) -> String {
        short_hash(&self.prepared.action_digest().to_string())
    }

    /// The shared save and that of the caller's scope, unless they have expired.
    pub(super) fn readable_saves(&self) -> impl Future<Output = Result<Vec<Save>, String>> + use<> {
        let (store, mut keys) = (self.save_store(), vec![self.shared_key(), self.own_key()]);
        keys.dedup();
        let lifetime = 2 * self.runners.settings.save_renewal;
        async move {
            let lookups = try_join_all(keys.iter().map(|key| store.find(key)));
            let found = time::timeout(LOOKUP_TIMEOUT, lookups).await;
            let found = found.map_err(|_| format!("no answer within {LOOKUP_TIMEOUT:?}"))??;
            let saves = keys.into_iter().zip(found).filter_map(|(key, it)| Save::of(key, it?));
            Ok(saves.filter(|save| age(save.description.begun_ms) < lifetime).collect())
        }
    }

    /// Whether a save has had this lineage, and none has it now. Without an answer, it is not.
    pub(super) fn is_withdrawn(&self, lineage: &Lineage) -> impl Future<Output = bool> + use<> {
        let (saves, begun_ms) = (self.readable_saves(), lineage.begun_ms);
        let is_stored = Arc::clone(&lineage.is_stored);
        async move {
            let is_other = |save: &Save| save.description.begun_ms != begun_ms;
            is_stored.load(Ordering::Relaxed)
                && saves.await.is_ok_and(|saves| saves.iter().all(is_other))
        }
    }

    /// The latest save that the caller may read. The error says why the call starts without it.
    pub(super) async fn save_to_start_from(&self) -> Result<Option<Save>, String> {
        if self.options.is_fresh && !self.grant.is_spare() {
            return Ok(None);
        }
        let saves = self.readable_saves().await;
        let saves = saves.map_err(|why| format!("cannot look for a save: {why}"))?;
        let Some(save) = saves.into_iter().max_by_key(|it| it.description.saved_ms) else {
            return Ok(None);
        };
        let Save { key, description: Description { saved_ms, begun_ms, identity, .. }, .. } = &save;
        // Only the last call of a job may name `--save`, so the identity shows a job that saves.
        let is_writer = *identity == self.prepared.task().submission.description.identity
            || self.options.saves && *key == self.own_key();
        if is_writer && !self.grant.is_spare() && self.is_due_for_renewal(*begun_ms) {
            return Err(format!("to renew the save {key}"));
        }
        // An edited file must be newer than all caches, also by whole seconds.
        let lead = Duration::from_millis(saved_ms.saturating_sub(now_ms()));
        if lead > MAX_CLOCK_WAIT {
            return Err(format!(
                "the save {key} is from the future, so the workers' clocks differ"
            ));
        }
        time::sleep(lead).await;
        time::sleep(rest_of_second(SystemTime::UNIX_EPOCH + Duration::from_millis(*saved_ms)))
            .await;
        Ok(Some(save))
    }

    /// Caches only grow, so those who save start from nothing regularly.
    pub(super) fn is_due_for_renewal(&self, begun_ms: u64) -> bool {
        age(begun_ms) >= self.runners.settings.save_renewal
    }
}

impl Save {
    /// `None` for an entry that no worker has made.
    fn of(key: String, stored: StoredSave) -> Option<Self> {
        let description = serde_json::from_str(&stored.description).ok()?;
        Some(Self { key, stored, description })
    }

    pub(super) fn is_same_as(&self, other: &Self) -> bool {
        self.key == other.key && self.stored == other.stored
    }

    pub(super) fn age_text(&self) -> String {
        match age(self.description.saved_ms).as_secs() {
            seconds @ ..120 => format!("{seconds} s"),
            seconds @ ..7200 => format!("{} min", seconds / 60),
            seconds @ ..172_800 => format!("{} hours", seconds / 3600),
            seconds => format!("{} days", seconds / 86_400),
        }
    }
}

pub(super) fn now_ms() -> u64 {
    SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default().as_millis() as u64
}

fn age(unix_ms: u64) -> Duration {
    Duration::from_millis(now_ms().saturating_sub(unix_ms))
}

fn short_hash(text: &str) -> String {
    Digest::of(Function::Sha256, text.as_bytes()).hex().as_str()[..20].to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_stored_description_never_changes() {
        let sample = include_str!("../../../../../../tests/released/save-description-1.json");
        let description: Description = serde_json::from_str(sample).unwrap();
        assert_eq!(serde_json::to_string(&description).unwrap(), sample.trim_end());
    }
}
