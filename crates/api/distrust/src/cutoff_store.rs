//! Stores the distrust cutoff durably, in the bucket or in `--cache_dir`, as one line of RFC 3339
//! text.

use std::{
    path::{Path, PathBuf},
    sync::Arc,
    time::{Duration, SystemTime},
};

use anyhow::Context as _;
use bbb_bucket::Bucket;
use bbb_disk::write_durably;
use tokio::{fs, time::timeout};

use crate::{cutoff_time, stored_setting::StoredSetting};

/// The name of the bucket setting, and of the file.
const SETTING_NAME: &str = "distrust-results-before";

/// The file in `--cache_dir` with a copy of the bucket's cutoff. It keeps the cutoff in force if
/// the bucket's object is deleted while no node runs.
const LOCAL_COPY_FILE: &str = "access/cutoff-of-bucket";

/// A disk that hangs must not keep a cutoff from taking effect.
const COPY_TIMEOUT: Duration = Duration::from_secs(1);

/// Where the cutoff is stored: beside the results that it applies to.
#[derive(Debug)]
pub struct CutoffStore {
    setting: StoredSetting,
    /// `None` without a bucket.
    copy: Option<PathBuf>,
}

impl CutoffStore {
    /// Uses `bucket`, or without one a file in `cache_dir`.
    pub fn new(bucket: Option<&Arc<Bucket>>, cache_dir: &Path) -> Self {
        Self {
            setting: StoredSetting::new(SETTING_NAME, bucket, cache_dir),
            copy: bucket.map(|_| cache_dir.join(LOCAL_COPY_FILE)),
        }
    }

    /// Whether the cutoff is in a bucket, where other nodes read it.
    pub(crate) const fn is_shared(&self) -> bool {
        self.copy.is_some()
    }

    /// Returns `None` if no cutoff is stored.
    pub(crate) async fn read(&self) -> anyhow::Result<Option<SystemTime>> {
        let Some(text) = self.setting.read().await? else { return Ok(None) };
        let time = cutoff_time::parse(&text).with_context(|| {
            format!("{} does not contain a time; correct or delete it", self.setting)
        })?;
        let _repeated_later = timeout(COPY_TIMEOUT, self.update_copy(time)).await;
        Ok(Some(time))
    }

    /// The cutoff that this node has last seen in the bucket.
    pub(crate) async fn read_copy(&self) -> Option<SystemTime> {
        let copy = self.copy.as_ref()?;
        cutoff_time::parse(&fs::read_to_string(copy).await.ok()?)
    }

    /// Ignores errors: a failing disk has a health finding of its own, and the next read retries.
    async fn update_copy(&self, cutoff: SystemTime) {
        let Some(copy) = &self.copy else { return };
        if self.read_copy().await == Some(cutoff) {
            return;
        }
        let copy = copy.clone();
        let write = move || {
            copy.parent().map(std::fs::create_dir_all).transpose()?;
            write_durably(&copy, (cutoff_time::format(cutoff) + "\n").as_bytes())
        };
        let _repeated_later = bbb_sync::spawn_blocking(write).await;
    }

    pub(crate) async fn write(&self, cutoff: SystemTime) -> anyhow::Result<()> {
        self.setting.write(cutoff_time::format(cutoff) + "\n").await?;
        let _repeated_later = timeout(COPY_TIMEOUT, self.update_copy(cutoff)).await;
        Ok(())
    }
}
