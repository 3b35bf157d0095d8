//! The path at which the actions of a cache see their inputs (ADR 101).
//!
//! It is stored beside the results. A cache without the setting has `/build`; one with it never goes back.

use std::{
    sync::{
        Mutex,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use anyhow::ensure;
use bbb_sandbox::{DEFAULT_MOUNT_POINT, UNIQUE_MOUNT_POINT};
use bbb_sync::lock;
use tokio::time::Instant;

use crate::stored_setting::StoredSetting;

/// The name and the value of the stored setting.
pub(crate) const SETTING: (&str, &str) = ("exec-root", UNIQUE_MOUNT_POINT);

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
pub(crate) struct CacheExecRoot {
    setting: StoredSetting,
    is_unique: AtomicBool,
    verified_at: Mutex<Instant>,
}

impl CacheExecRoot {
    /// Reads the setting, and changes it if `choice` asks for that.
    pub(crate) async fn open(
        setting: StoredSetting,
        choice: Option<ExecRootChoice>,
    ) -> anyhow::Result<Self> {
        let is_unique = (choice == Some(ExecRootChoice::Unique)).into();
        let this = Self { setting, is_unique, verified_at: Mutex::new(Instant::now()) };
        this.synchronize().await?;
        ensure!(
            !(this.is_unique() && choice == Some(ExecRootChoice::Build)),
            "--exec_root={DEFAULT_MOUNT_POINT}: this cache has the exec root {UNIQUE_MOUNT_POINT} for good; leave the flag out"
        );
        Ok(this)
    }

    pub(crate) fn is_unique(&self) -> bool {
        self.is_unique.load(Ordering::Relaxed)
    }

    pub(crate) fn path(&self) -> &'static str {
        if self.is_unique() { UNIQUE_MOUNT_POINT } else { DEFAULT_MOUNT_POINT }
    }

    /// Follows another node that has changed the exec root, or stores a deleted setting again.
    pub(crate) async fn refresh(&self) -> anyhow::Result<()> {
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
