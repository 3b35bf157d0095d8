//! Stores the distrust cutoff durably, in the bucket or in `--cache_dir`, as one line of RFC 3339 text.

use std::{
    fmt, io,
    path::{Path, PathBuf},
    sync::Arc,
    time::SystemTime,
};

use anyhow::Context as _;
use bbb_bucket::Bucket;
use bbb_disk::write_durably;
use tokio::fs;

use super::time;

/// The name of the bucket setting, and of the file.
const NAME: &str = "distrust-results-before";

/// Where the cutoff is stored: beside the results that it applies to.
#[derive(Debug)]
pub(crate) enum CutoffStore {
    Bucket(Arc<Bucket>),
    Folder(PathBuf),
}

impl CutoffStore {
    pub(crate) fn new(bucket: Option<&Arc<Bucket>>, cache_dir: &Path) -> Self {
        bucket.cloned().map_or_else(|| Self::Folder(cache_dir.to_owned()), Self::Bucket)
    }

    /// Returns `None` if no cutoff is stored.
    pub(super) async fn read(&self) -> anyhow::Result<Option<SystemTime>> {
        let bytes = self.read_bytes().await.with_context(|| format!("cannot read {self}"))?;
        let Some(bytes) = bytes else { return Ok(None) };
        let time = time::parse(&String::from_utf8_lossy(&bytes));
        time.map(Some)
            .with_context(|| format!("{self} does not contain a time; correct or delete it"))
    }

    pub(super) async fn write(&self, cutoff: SystemTime) -> anyhow::Result<()> {
        let line = time::format(cutoff) + "\n";
        let context = || format!("cannot write {self}");
        match self {
            Self::Bucket(bucket) => {
                bucket.write_setting(NAME, line.into()).await.with_context(context)
            }
            Self::Folder(folder) => {
                let path = folder.join(NAME);
                let written =
                    bbb_sync::spawn_blocking(move || write_durably(&path, line.as_bytes()));
                written.await?.with_context(context)
            }
        }
    }

    async fn read_bytes(&self) -> anyhow::Result<Option<Vec<u8>>> {
        match self {
            Self::Bucket(bucket) => Ok(bucket.read_setting(NAME).await?.map(Vec::from)),
            Self::Folder(folder) => match fs::read(folder.join(NAME)).await {
                Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
                read => Ok(Some(read?)),
            },
        }
    }
}

impl fmt::Display for CutoffStore {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Bucket(bucket) => write!(f, "v1/meta/{NAME} in {bucket}"),
            Self::Folder(folder) => folder.join(NAME).display().fmt(f),
        }
    }
}
