//! Tracks the path at which all actions of a cache see their inputs (ADR 101). The path can end up
//! in outputs, so only results that were executed at the current one are served.
//!
//! The setting is stored beside the results. A cache without it uses `/build`. A cache with it uses
//! the unique path `/bbb-exec-root`, and never goes back. That path is safer, because some Bazel
//! rules replace the exec root's text wherever it occurs, and `/build` also occurs by chance.

use std::{
    path::Path,
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use anyhow::ensure;
use bbb_bucket::Bucket;
use bbb_sandbox_api::{DEFAULT_MOUNT_POINT, UNIQUE_MOUNT_POINT};
use bbb_sync::lock;
use tokio::time::Instant;

use crate::stored_setting::StoredSetting;

/// The name of the bucket setting, or of the file in `--cache_dir`.
pub const EXEC_ROOT_SETTING_NAME: &str = "exec-root";

/// The name and the value of the setting, with which a new bucket is created.
pub const EXEC_ROOT_SETTING: (&str, &str) = (EXEC_ROOT_SETTING_NAME, UNIQUE_MOUNT_POINT);

/// How often a node checks that no other program has deleted the setting.
const VERIFY_EVERY: Duration = Duration::from_mins(1);

/// The values of `--exec_root`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ExecRootChoice {
    /// `/build`, also for a new cache.
    Build,
    /// The unique path, also for an existing cache.
    Unique,
}

/// The exec root of this node's cache.
#[derive(Debug)]
pub struct CacheExecRoot {
    setting: StoredSetting,
    is_unique: AtomicBool,
    verified_at: Mutex<Instant>,
}

impl CacheExecRoot {
    /// Reads the setting, and changes it if `choice` asks for that.
    pub async fn open(
        bucket: Option<&Arc<Bucket>>,
        cache_dir: &Path,
        choice: Option<ExecRootChoice>,
    ) -> anyhow::Result<Self> {
        let setting = StoredSetting::new(EXEC_ROOT_SETTING_NAME, bucket, cache_dir);
        let is_unique = (choice == Some(ExecRootChoice::Unique)).into();
        let this = Self { setting, is_unique, verified_at: Mutex::new(Instant::now()) };
        this.synchronize().await?;
        ensure!(
            !(this.is_unique() && choice == Some(ExecRootChoice::Build)),
            "--exec_root={DEFAULT_MOUNT_POINT}: this cache has the exec root {UNIQUE_MOUNT_POINT} for good; leave the flag out"
        );
        Ok(this)
    }

    /// Whether actions run at [`UNIQUE_MOUNT_POINT`].
    pub fn is_unique(&self) -> bool {
        self.is_unique.load(Ordering::Relaxed)
    }

    /// The mount point of exec roots in the sandbox.
    pub fn path(&self) -> &'static str {
        if self.is_unique() { UNIQUE_MOUNT_POINT } else { DEFAULT_MOUNT_POINT }
    }

    /// Follows another node that has changed the exec root, or stores a deleted setting again.
    pub(crate) async fn refresh(&self) -> anyhow::Result<()> {
        // `/build` can be changed at any time. The unique path is final, so it needs only a rare
        // check for deletion.
        if !self.is_unique() || lock(&self.verified_at).elapsed() >= VERIFY_EVERY {
            self.synchronize().await?;
            *lock(&self.verified_at) = Instant::now();
        }
        Ok(())
    }

    async fn synchronize(&self) -> anyhow::Result<()> {
        match self.setting.read().await? {
            Some(stored) => {
                ensure!(
                    stored.trim() == UNIQUE_MOUNT_POINT,
                    "{} must contain {UNIQUE_MOUNT_POINT}",
                    self.setting
                );
                self.is_unique.store(true, Ordering::Relaxed);
            }
            None if self.is_unique() => self.setting.write(UNIQUE_MOUNT_POINT.into()).await?,
            None => {}
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn the_released_sample_selects_the_unique_path() {
        let sample = concat!(env!("CARGO_MANIFEST_DIR"), "/../../../tests/released/exec-root-1");
        let exec_root = CacheExecRoot::open(None, Path::new(sample), None).await.unwrap();
        assert_eq!(exec_root.path(), "/bbb-exec-root");
    }
}
