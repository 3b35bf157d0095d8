//! Reads and writes a cache-wide setting, such as the cutoff or the exec root. It is a small text
//! object in the bucket, or a file in `--cache_dir` on a node without one.

use std::{
    fmt, io,
    path::{Path, PathBuf},
    sync::Arc,
};

use anyhow::Context as _;
use bbb_bucket::Bucket;
use bbb_disk::write_durably;

/// Where one setting is stored.
#[derive(Debug)]
pub enum StoredSetting {
    /// Below `v1/meta`.
    Object {
        /// The bucket.
        bucket: Arc<Bucket>,
        /// The name of the object.
        name: &'static str,
    },
    /// On a node without a bucket.
    File(PathBuf),
}

impl StoredSetting {
    /// The setting with this name.
    pub fn new(name: &'static str, bucket: Option<&Arc<Bucket>>, cache_dir: &Path) -> Self {
        match bucket {
            Some(bucket) => Self::Object { bucket: Arc::clone(bucket), name },
            None => Self::File(cache_dir.join(name)),
        }
    }

    /// Returns `None` if nothing is stored.
    pub async fn read(&self) -> anyhow::Result<Option<String>> {
        let context = || format!("cannot read {self}");
        let bytes = match self {
            Self::Object { bucket, name } => {
                bucket.read_setting(name).await.with_context(context)?.map(Vec::from)
            }
            Self::File(path) => match tokio::fs::read(path).await {
                Err(error) if error.kind() == io::ErrorKind::NotFound => None,
                read => Some(read.with_context(context)?),
            },
        };
        Ok(bytes.map(|bytes| String::from_utf8_lossy(&bytes).into_owned()))
    }

    /// Replaces the value. The last writer wins.
    pub async fn write(&self, text: String) -> anyhow::Result<()> {
        let context = || format!("cannot write {self}");
        match self {
            Self::Object { bucket, name } => {
                bucket.write_setting(name, text.into()).await.with_context(context)
            }
            Self::File(path) => {
                let path = path.clone();
                let written =
                    bbb_sync::spawn_blocking(move || write_durably(&path, text.as_bytes()));
                written.await?.with_context(context)
            }
        }
    }
}

impl fmt::Display for StoredSetting {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Object { bucket, name } => write!(f, "v1/meta/{name} in {bucket}"),
            Self::File(path) => path.display().fmt(f),
        }
    }
}
