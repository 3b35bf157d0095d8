//! The format of a bucket, which the object `meta/version` states.

use std::{
    sync::{Arc, Mutex},
    time::Duration,
};

use bbb_bucket_client::{
    retry::Failure,
    store::{BucketClient, ReadRange},
};
use bbb_sync::{SingleFlight, lock};
use object_store::path::Path;

use crate::{clock_jump::ClockPair, keys::ObjectKeys};

/// The name of the version object, below `meta`.
pub const VERSION_NAME: &str = "version";

/// How long a node relies on its last read of the version object.
const VERSION_CACHE_TTL: Duration = Duration::from_secs(10);

/// The read limit for the version object.
const MAX_VERSION_BYTES: u64 = 256;
/// The most reads of the version object, while each gives other unknown content.
const MAX_READS: usize = 4;

/// How a bucket stores blobs and records.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Format {
    /// One object for each.
    One,
    /// As format 1, with a partial index from an upgrade that was interrupted.
    Upgrading,
    /// In packs, with an index.
    Two,
}

impl Format {
    /// The content of the version object.
    pub const fn text(self) -> &'static str {
        match self {
            Self::One => "buildbuildbuild bucket 1\n",
            Self::Upgrading => "buildbuildbuild bucket 2, upgrade in progress\n",
            Self::Two => "buildbuildbuild bucket 2\n",
        }
    }
}

/// What the version object says.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Version {
    /// A format of this release.
    Known(Format),
    /// Other content.
    Unknown(String),
    /// There is no such object.
    Absent,
}

impl Version {
    /// Reads the version object at `key`.
    pub async fn read(store: &BucketClient, key: &Path) -> Result<Self, Failure> {
        let mut before = None;
        for _ in 0..MAX_READS {
            let found = match store.get(key, ReadRange::All, MAX_VERSION_BYTES, None).await {
                Err(Failure::Missing) => return Ok(Self::Absent),
                found => found?.bytes,
            };
            let formats = [Format::One, Format::Upgrading, Format::Two];
            if let Some(format) = formats.into_iter().find(|format| found == format.text()) {
                return Ok(Self::Known(format));
            }
            // Two identical reads rule out corruption in transit.
            if before.replace(found.clone()).as_ref() == Some(&found) {
                return Ok(Self::Unknown(String::from_utf8_lossy(&found).trim().to_owned()));
            }
        }
        Err(Failure::unknown(format!("each read of {key} gives other bytes")))
    }
}

/// Notices when the version object is lost, or states a format of a later release.
#[derive(Debug)]
pub struct VersionWatch {
    store: Arc<BucketClient>,
    key: Path,
    /// The start of the last read that found the object.
    seen: Mutex<Option<ClockPair>>,
    reads: SingleFlight<(), Result<bool, Failure>>,
}

impl VersionWatch {
    /// Follows the version object below `keys`. Sends no request.
    pub fn new(store: &Arc<BucketClient>, keys: &ObjectKeys) -> Arc<Self> {
        Arc::new(Self {
            store: Arc::clone(store),
            key: keys.meta(VERSION_NAME),
            seen: Mutex::default(),
            reads: SingleFlight::default(),
        })
    }

    /// Whether the object exists. Reads it unless that was done within [`VERSION_CACHE_TTL`].
    pub async fn has_version(self: &Arc<Self>) -> Result<bool, Failure> {
        if lock(&self.seen).is_some_and(|seen| seen.elapsed() < VERSION_CACHE_TTL) {
            return Ok(true);
        }
        let watch = Arc::clone(self);
        self.reads.join_or_start((), async move { watch.read().await }).0.await
    }

    async fn read(&self) -> Result<bool, Failure> {
        let began = ClockPair::now();
        match Version::read(&self.store, &self.key).await? {
            Version::Known(_) => {
                *lock(&self.seen) = Some(began);
                Ok(true)
            }
            Version::Absent => Ok(false),
            Version::Unknown(text) => {
                Err(Failure::Broken(format!("the bucket now has the layout '{text}'")))
            }
        }
    }
}
