//! Stores the distrust cutoff durably, in the bucket or in `--cache_dir`, as one line of RFC 3339 text.

use std::{
    path::{Path, PathBuf},
    sync::Arc,
    time::SystemTime,
};

use anyhow::Context as _;
use bbb_bucket::Bucket;
use bbb_disk::write_durably;
use tokio::fs;

use crate::{cutoff_time, stored_setting::StoredSetting};

/// The name of the bucket setting, and of the file.
const NAME: &str = "distrust-results-before";

/// The file in `--cache_dir` with a copy of the bucket's cutoff, which shows a deletion while no node ran.
const COPY: &str = "access/cutoff-of-bucket";

/// Where the cutoff is stored: beside the results that it applies to.
#[derive(Debug)]
pub(crate) struct CutoffStore {
    setting: StoredSetting,
    /// `None` without a bucket.
    copy: Option<PathBuf>,
}

impl CutoffStore {
    pub(crate) fn new(bucket: Option<&Arc<Bucket>>, cache_dir: &Path) -> Self {
        Self {
            setting: StoredSetting::new(NAME, bucket, cache_dir),
            copy: bucket.map(|_| cache_dir.join(COPY)),
        }
    }

    /// Whether other nodes read it.
    pub(super) const fn is_shared(&self) -> bool {
        self.copy.is_some()
    }

    /// Returns `None` if no cutoff is stored.
    pub(super) async fn read(&self) -> anyhow::Result<Option<SystemTime>> {
        let Some(text) = self.setting.read().await? else { return Ok(None) };
        let time = cutoff_time::parse(&text).with_context(|| {
            format!("{} does not contain a time; correct or delete it", self.setting)
        })?;
        self.update_copy(time).await;
        Ok(Some(time))
    }

    /// The cutoff that this node has last seen in the bucket.
    pub(super) async fn read_copy(&self) -> Option<SystemTime> {
        let copy = self.copy.as_ref()?;
        cutoff_time::parse(&fs::read_to_string(copy).await.ok()?)
    }

    /// A failing disk has a finding of its own, and the next read tries again.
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

    pub(super) async fn write(&self, cutoff: SystemTime) -> anyhow::Result<()> {
        self.setting.write(cutoff_time::format(cutoff) + "\n").await?;
        self.update_copy(cutoff).await;
        Ok(())
    }
}
