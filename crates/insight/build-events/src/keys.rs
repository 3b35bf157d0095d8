//! The object keys of stored build events, and the parsing of a bucket listing into each invocation
//! attempt's chunks.
//!
//! | key | content |
//! |---|---|
//! | `inv/ID/STREAM-FIRST-LAST.zst` | the events of one [attempt](StreamTag) with these sequence numbers; ranges may overlap |
//! | `inv/ID/alive` | empty; rewritten while an open stream has nothing to store |
//! | `inv/ID/summary.json` | which rows were recorded, and the blobs to renew |
//! | `inv-open/ID` | empty; the build's rows are still to be recorded |
//! | `inv-kept/ID` | empty; its age decides when the build expires |
//! | `inv-clock/RANDOM` | empty; exists while a node reads the store's clock |

use std::{collections::BTreeMap, fmt, time::SystemTime};

use bbb_digest::{Digest, Function};
use object_store::{ObjectMeta, path::Path};

/// The folder that lists the builds whose rows are still to be recorded.
pub(crate) const UNFINALIZED_BUILD_MARKERS: &str = "inv-open";
/// The folder that lists the builds whose rows are recorded, until they expire.
pub(crate) const FINALIZED_BUILD_MARKERS: &str = "inv-kept";
/// The folder of the objects by which nodes read the store's clock.
pub(crate) const CLOCK_SKEW_OBJECTS: &str = "inv-clock";

/// An invocation id in a form that is safe in keys and file names.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct BuildKey(String);

impl BuildKey {
    /// Ids like UUIDs stay readable; others are hashed. Passing the text of a key returns the same
    /// key, so keys can be read back from object names.
    pub(crate) fn new(id: &str) -> Self {
        let id = id.trim().to_ascii_lowercase();
        let is_plain = id.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_".contains(&byte));
        Self(if is_plain && (1..=64).contains(&id.len()) { id } else { hash(&id, 64) })
    }

    pub(crate) fn of_marker(marker: &ObjectMeta) -> Self {
        Self::new(marker.location.filename().unwrap_or(""))
    }

    /// The marker in [`UNFINALIZED_BUILD_MARKERS`] or [`FINALIZED_BUILD_MARKERS`].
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

    pub(crate) fn chunk(&self, stream: &StreamTag, first: u64, last: u64) -> Path {
        self.file(&format!("{stream}-{first:010}-{last:010}.zst"))
    }

    fn file(&self, name: &str) -> Path {
        Path::from_iter(["inv", &self.0, name])
    }
}

/// Tells apart the attempts that were given the same `--invocation_id`: a hash of the build id,
/// followed by `rN` if `N` attempts came before.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct StreamTag {
    /// Stored keys may have 0 for every attempt.
    pub earlier_attempts: u32,
    build_hash: String,
}

impl StreamTag {
    /// The tag of the first attempt of an invocation id.
    pub(crate) fn first(build_id: &str) -> Self {
        Self { earlier_attempts: 0, build_hash: hash(build_id, 8) }
    }

    /// The tag of an attempt with this build id that follows `latest`.
    pub(crate) fn after(&self, latest: &Self) -> Self {
        Self { earlier_attempts: latest.earlier_attempts.saturating_add(1), ..self.clone() }
    }

    /// Whether both attempts have the same build id.
    pub(crate) fn has_same_build_id(&self, other: &Self) -> bool {
        self.build_hash == other.build_hash
    }

    fn parse(text: &str) -> Self {
        let numbered = text.split_once('r').and_then(|(hash, n)| Some((hash, n.parse().ok()?)));
        let (build_hash, earlier_attempts) = numbered.unwrap_or((text, 0));
        Self { earlier_attempts, build_hash: build_hash.to_owned() }
    }
}

impl fmt::Display for StreamTag {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.earlier_attempts {
            0 => formatter.write_str(&self.build_hash),
            count => write!(formatter, "{}r{count}", self.build_hash),
        }
    }
}

/// One attempt among the objects of an invocation id.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct AttemptKey {
    pub build: BuildKey,
    /// `None` for whichever attempt is the latest.
    pub stream: Option<StreamTag>,
}

impl AttemptKey {
    pub(crate) fn latest(build: BuildKey) -> Self {
        Self { build, stream: None }
    }

    /// Picks this attempt from the result of [`StreamListing::all`].
    pub(crate) fn select(&self, listings: Vec<StreamListing>) -> Option<StreamListing> {
        let is_wanted = |stream| self.stream.as_ref().is_none_or(|wanted| *wanted == stream);
        listings.into_iter().rfind(|listing| is_wanted(listing.stream.clone()))
    }
}

/// An object that holds events.
#[derive(Clone, Debug)]
pub(crate) struct ChunkObject {
    pub stream: StreamTag,
    pub first: u64,
    pub last: u64,
    pub meta: ObjectMeta,
}

impl ChunkObject {
    fn parse(meta: ObjectMeta) -> Option<Self> {
        let (stream, range) = meta.location.filename()?.strip_suffix(".zst")?.split_once('-')?;
        let (first, last) = range.split_once('-')?;
        Some(Self {
            stream: StreamTag::parse(stream),
            first: first.parse().ok()?,
            last: last.parse().ok()?,
            meta,
        })
    }
}

/// The objects of one attempt.
pub(crate) struct StreamListing {
    pub stream: StreamTag,
    /// Ascending in `first` and in `last`.
    pub chunks: Vec<ChunkObject>,
    /// When the last chunk or heartbeat was written, by the store's clock.
    pub written: SystemTime,
}

impl StreamListing {
    /// The attempts that have events among `objects`, the latest last.
    pub(crate) fn all(key: &BuildKey, objects: Vec<ObjectMeta>) -> Vec<Self> {
        let heartbeat = key.heartbeat();
        let beat = objects.iter().filter(|meta| meta.location == heartbeat).map(written).max();
        let mut streams = BTreeMap::<_, Vec<_>>::new();
        for chunk in objects.into_iter().filter_map(ChunkObject::parse) {
            streams.entry(chunk.stream.clone()).or_default().push(chunk);
        }
        let mut all: Vec<_> = streams.into_iter().map(Self::new).collect();
        all.sort_by_key(|listing| (listing.stream.earlier_attempts, listing.written));
        if let (Some(latest), Some(beat)) = (all.last_mut(), beat) {
            latest.written = latest.written.max(beat);
        }
        all
    }

    fn new((stream, mut chunks): (StreamTag, Vec<ChunkObject>)) -> Self {
        let times = chunks.iter().map(|chunk| written(&chunk.meta));
        let written = times.fold(SystemTime::UNIX_EPOCH, SystemTime::max);
        // Of chunks with the same first event the longest comes first. Those that another one
        // contains are dropped.
        chunks.sort_by_key(|chunk| (chunk.first, u64::MAX - chunk.last));
        chunks.dedup_by(|later, earlier| later.last <= earlier.last);
        Self { stream, chunks, written }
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

/// When an object was written, by the store's clock.
pub(crate) fn written(object: &ObjectMeta) -> SystemTime {
    object.last_modified.into()
}

fn hash(text: &str, digits: usize) -> String {
    Digest::of(Function::Sha256, text.as_bytes()).hex().as_str()[..digits].to_owned()
}
