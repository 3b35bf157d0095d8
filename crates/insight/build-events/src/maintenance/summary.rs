//! A build's `summary.json`: which of its rows are recorded, so that none is recorded twice, and
//! which blobs must be renewed while the build is retained.

use std::collections::{BTreeSet, HashMap};

use bbb_digest::{Digest, InstanceName};
use serde::{Deserialize, Serialize};

use crate::{
    error::Error,
    keys::{BuildKey, StreamTag},
    model::File,
    store::EventStore,
};

#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct RecordingState {
    /// The latest attempt. A stored summary may name no other.
    #[serde(flatten)]
    latest: RecordedAttempt,
    /// The other attempts with this invocation id.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    earlier: Vec<RecordedAttempt>,
    /// The URIs of the blobs to renew.
    pub files: BTreeSet<String>,
}

/// Which rows of one attempt were recorded.
#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct RecordedAttempt {
    /// The attempt's `StreamTag` as text; empty if nothing was recorded for the attempt.
    pub stream: String,
    /// The time of the recorded row of the invocation.
    pub row_us: i64,
    /// Whether that row was made from all events.
    pub whole: bool,
    /// Whether the rows of targets and tests were recorded.
    pub closed: bool,
}

impl RecordingState {
    pub(super) fn of_attempt(&self, stream: &StreamTag) -> RecordedAttempt {
        let stream = stream.to_string();
        let mut attempts = self.earlier.iter().chain([&self.latest]);
        attempts.find(|attempt| attempt.stream == stream).cloned().unwrap_or_default()
    }

    /// Replaces the entry of an attempt, and drops those of attempts that are not among `attempts`,
    /// which ascend.
    pub(super) fn set(&mut self, new: RecordedAttempt, attempts: &[StreamTag]) {
        let entry = |stream: &StreamTag| {
            if stream.to_string() == new.stream { new.clone() } else { self.of_attempt(stream) }
        };
        let mut entries: Vec<_> = attempts.iter().map(entry).collect();
        entries.retain(|entry| !entry.stream.is_empty());
        self.latest = entries.pop().unwrap_or(new);
        self.earlier = entries;
    }

    /// `None` if the file is absent or cannot be parsed.
    pub(super) async fn read(store: &EventStore, key: &BuildKey) -> Result<Option<Self>, Error> {
        match store.get(&key.summary()).await {
            Err(error) if error.is_not_found() => Ok(None),
            bytes => Ok(serde_json::from_slice(&bytes?).ok()),
        }
    }

    pub(super) async fn write(&self, store: &EventStore, key: &BuildKey) -> Result<(), Error> {
        // Strings and numbers always serialize.
        let json = serde_json::to_vec(self).unwrap_or_default();
        // A failed write may still have happened, and a retry of the finalization would then take
        // the rows for recorded. So the write falls back to the local disk instead of failing.
        store.put_or_spool(&key.summary(), json.into()).await
    }

    pub(super) fn into_blobs(self) -> HashMap<InstanceName, Vec<Digest>> {
        let mut blobs = HashMap::<_, Vec<_>>::new();
        let files = self.files.into_iter().map(|uri| File { uri, ..File::default() });
        for (instance, digest) in files.filter_map(|file| file.blob()) {
            blobs.entry(instance).or_default().push(digest);
        }
        blobs
    }
}
