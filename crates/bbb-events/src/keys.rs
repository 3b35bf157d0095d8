//! The names of stored objects.
//!
//! | key | content |
//! |---|---|
//! | `inv/ID/STREAM-FIRST-LAST.zst` | the events with these sequence numbers; ranges may overlap |
//! | `inv/ID/alive` | empty; rewritten while an open stream has nothing to store |
//! | `inv/ID/summary.json` | which rows were recorded, and the blobs to renew |
//! | `inv-open/ID` | empty; the build's rows are still to be recorded |
//! | `inv-kept/ID` | empty; its age decides when the build expires |

use std::time::{Duration, SystemTime};

use bbb_digest::{Digest, Function};
use object_store::{ObjectMeta, path::Path};

pub(crate) const OPEN: &str = "inv-open";
pub(crate) const KEPT: &str = "inv-kept";

/// An invocation id in a form that is safe in keys and file names.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct BuildKey(String);

impl BuildKey {
    /// Ids like UUIDs stay readable; others are hashed. The key of a key is that key.
    pub(crate) fn new(id: &str) -> Self {
        let id = id.trim().to_ascii_lowercase();
        let is_plain = id.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_".contains(&byte));
        Self(if is_plain && (1..=64).contains(&id.len()) { id } else { hash(&id, 64) })
    }

    pub(crate) fn of_marker(marker: &ObjectMeta) -> Self {
        Self::new(marker.location.filename().unwrap_or(""))
    }

    /// The marker in [`OPEN`] or [`KEPT`].
    pub(crate) fn marker(&self, folder: &str) -> Path {
        Path::from_iter([folder, &self.0])
    }

    pub(crate) fn folder(&self) -> Path {
        Path::from_iter(["inv", &self.0])
    }

    pub(crate) fn heartbeat(&self) -> Path {
        self.file("alive")
    }

    pub(crate) fn summary(&self) -> Path {
        self.file("summary.json")
    }

    pub(crate) fn chunk(&self, stream: &str, first: u64, last: u64) -> Path {
        self.file(&format!("{stream}-{first:010}-{last:010}.zst"))
    }

    fn file(&self, name: &str) -> Path {
        Path::from_iter(["inv", &self.0, name])
    }
}

/// Tells apart builds that were given the same `--invocation_id`.
pub(crate) fn stream_tag(build_id: &str) -> String {
    hash(build_id, 8)
}

/// The time since an object was written.
pub(crate) fn age(object: &ObjectMeta) -> Duration {
    SystemTime::from(object.last_modified).elapsed().unwrap_or_default()
}

/// An object that holds events.
#[derive(Clone, Debug)]
pub(crate) struct ChunkObject {
    pub stream: String,
    pub first: u64,
    pub last: u64,
    pub meta: ObjectMeta,
}

impl ChunkObject {
    fn parse(meta: ObjectMeta) -> Option<Self> {
        let (stream, range) = meta.location.filename()?.strip_suffix(".zst")?.split_once('-')?;
        let (first, last) = range.split_once('-')?;
        Some(Self {
            stream: stream.into(),
            first: first.parse().ok()?,
            last: last.parse().ok()?,
            meta,
        })
    }
}

/// The objects of the latest build with one key.
pub(crate) struct Listing {
    pub stream: String,
    /// Ascending in `first` and in `last`.
    pub chunks: Vec<ChunkObject>,
    /// The time since the last chunk or heartbeat.
    pub silence: Duration,
}

impl Listing {
    /// `None` if there are no events among `objects`.
    pub(crate) fn new(key: &BuildKey, objects: Vec<ObjectMeta>) -> Option<Self> {
        let summary = key.summary();
        let silence = objects.iter().filter(|meta| meta.location != summary).map(age).min()?;
        let mut chunks: Vec<_> = objects.into_iter().filter_map(ChunkObject::parse).collect();
        let latest = chunks.iter().max_by_key(|chunk| (chunk.meta.last_modified, &chunk.stream));
        let stream = latest?.stream.clone();
        chunks.retain(|chunk| chunk.stream == stream);
        chunks.sort_by_key(|chunk| (chunk.first, u64::MAX - chunk.last));
        chunks.dedup_by(|later, earlier| later.last <= earlier.last);
        Some(Self { stream, chunks, silence })
    }

    /// How many of the events up to `last` are in no chunk.
    pub(crate) fn missing_until(&self, last: u64) -> u64 {
        let mut covered = 0;
        let mut missing = 0;
        for chunk in self.chunks.iter().take_while(|chunk| chunk.first <= last) {
            missing += chunk.first.saturating_sub(covered).saturating_sub(1);
            covered = chunk.last;
        }
        missing + last.saturating_sub(covered)
    }
}

fn hash(text: &str, digits: usize) -> String {
    Digest::of(Function::Sha256, text.as_bytes()).hex().as_str()[..digits].to_owned()
}
