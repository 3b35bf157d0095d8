//! The format of a bucket, which the object `meta/version` states, and how running nodes notice an
//! upgrade.
//!
//! A node reads the object before it reports a miss and after it writes, unless it has done so
//! within [`VERSION_CACHE_TTL`]. During an upgrade it reads it every time, so that all nodes change
//! to format 2 at once.

use std::{
    io,
    sync::{Arc, Mutex},
    time::Duration,
};

use bbb_bucket_client::{
    retry::Failure,
    store::{BucketClient, ReadRange},
};
use bbb_store::Error;
use bbb_sync::{SingleFlight, lock};
use object_store::path::Path;

use crate::{clock_jump::ClockPair, keys::ObjectKeys};

/// The name of the version object, below `meta`.
pub const VERSION_NAME: &str = "version";

/// How long a node relies on its last read of the version object.
pub const VERSION_CACHE_TTL: Duration = Duration::from_secs(10);

/// The read limit for the version object.
const MAX_VERSION_BYTES: u64 = 256;
/// The most reads of the version object before unknown content is reported.
const MAX_READS: usize = 4;

/// How a bucket stores blobs and records.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Format {
    /// One object for each.
    One,
    /// As format 1, and nodes also add their writes to an index.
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
            if before.replace(found.clone()) == Some(found) {
                break;
            }
        }
        Ok(Self::Unknown(String::from_utf8_lossy(&before.unwrap_or_default()).trim().to_owned()))
    }
}

/// A node's knowledge of its bucket's format.
#[derive(Debug)]
pub struct FormatWatch {
    store: Arc<BucketClient>,
    /// The key of the version object. `None` if the bucket was opened without the startup check
    /// that writes it; it is then never read.
    key: Option<Path>,
    state: Mutex<KnownFormat>,
    reads: SingleFlight<(), Result<bool, Failure>>,
}

#[derive(Clone, Copy, Debug)]
struct KnownFormat {
    format: Format,
    /// The start of the last read that found the version object.
    seen: Option<ClockPair>,
}

impl FormatWatch {
    /// Follows the version object below `keys`. With `None`, the format is fixed at `format`.
    pub fn new(store: &Arc<BucketClient>, keys: Option<&ObjectKeys>, format: Format) -> Arc<Self> {
        Arc::new(Self {
            store: Arc::clone(store),
            key: keys.map(|keys| keys.meta(VERSION_NAME)),
            state: Mutex::new(KnownFormat { format, seen: None }),
            reads: SingleFlight::default(),
        })
    }

    /// The format at the last read.
    pub fn known(&self) -> Format {
        lock(&self.state).format
    }

    /// Reads the version object if the last read is older than [`VERSION_CACHE_TTL`], or an upgrade
    /// is in progress. Returns whether the object exists.
    pub async fn confirm(self: &Arc<Self>) -> Result<bool, Failure> {
        let KnownFormat { format, seen } = *lock(&self.state);
        if format == Format::Upgrading {
            return self.read().await;
        }
        if seen.is_some_and(|seen| seen.elapsed() < VERSION_CACHE_TTL) {
            return Ok(true);
        }
        let watch = Arc::clone(self);
        self.reads.join_or_start((), async move { watch.read().await }).0.await
    }

    /// Like [`Self::confirm`], but returns a `bbb_store` error.
    pub async fn has_version(self: &Arc<Self>) -> bbb_store::Result<bool> {
        self.confirm().await.map_err(|failure| {
            Error::unavailable(format!("reading meta/{VERSION_NAME}"), io::Error::other(failure))
        })
    }

    /// Reads the version object. Returns whether it exists.
    pub async fn read(&self) -> Result<bool, Failure> {
        let Some(key) = &self.key else { return Ok(true) };
        let began = ClockPair::now();
        let found = match Version::read(&self.store, key).await? {
            Version::Known(format) => format,
            Version::Absent => return Ok(false),
            Version::Unknown(text) => {
                return Err(Failure::Broken(format!("the bucket now has the layout '{text}'")));
            }
        };
        let mut state = lock(&self.state);
        if found > state.format {
            tracing::info!(format = found.text().trim(), "The bucket's format has changed");
        }
        *state = KnownFormat { format: found.max(state.format), seen: Some(began) };
        Ok(true)
    }
}
