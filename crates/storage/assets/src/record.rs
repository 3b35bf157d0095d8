//! Records map an asset to its content digest and cache metadata. `Assets` reads and writes them.
//!
//! Each is stored as a named record that references the asset's blobs, and is served only while
//! they all exist.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use bbb_digest::Digest;
use bbb_store::Provenance;
use bbb_sync::unix_ms;
use prost::Message as _;

use crate::AssetKind;

/// The metadata format version. A record with another version is treated as a miss.
const VERSION: u32 = 1;

/// An asset's content digest and cache metadata.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AssetRecord {
    /// Blob or directory.
    pub kind: AssetKind,
    /// The blob, or the root of the tree.
    pub content: Digest,
    /// Other blobs to retain with the asset.
    pub blobs: Vec<Digest>,
    /// Other trees to retain with the asset.
    pub directories: Vec<Digest>,
    /// When the asset was pushed, or when its fetch started.
    pub since: SystemTime,
    /// When the asset expires.
    pub expires: Option<SystemTime>,
    /// Whether the asset was pushed or fetched.
    pub origin: AssetSource,
    /// The client that pushed or fetched the asset. A stored record may name none.
    pub writer: Provenance,
}

/// How an asset was obtained.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum AssetSource {
    /// A client pushed it.
    Pushed,
    /// It was fetched.
    Fetched(Validators),
}

/// The response metadata used to revalidate a cached copy (RFC 9110, section 8.8).
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Validators {
    /// `ETag`.
    pub etag: Option<String>,
    /// `Last-Modified`.
    pub last_modified: Option<String>,
    /// When the copy becomes stale. `None` if the origin set no limit.
    pub fresh_until: Option<SystemTime>,
}

/// The stored form of a record's fields other than digests.
#[derive(Clone, PartialEq, prost::Message)]
struct RecordMetadata {
    #[prost(uint32, tag = "1")]
    version: u32,
    #[prost(bool, tag = "2")]
    is_fetched: bool,
    #[prost(uint64, tag = "3")]
    since_ms: u64,
    #[prost(uint64, optional, tag = "4")]
    expires_ms: Option<u64>,
    #[prost(string, optional, tag = "5")]
    etag: Option<String>,
    #[prost(string, optional, tag = "6")]
    last_modified: Option<String>,
    #[prost(uint64, optional, tag = "7")]
    fresh_until_ms: Option<u64>,
    #[prost(message, optional, tag = "8")]
    writer: Option<Provenance>,
}

impl AssetRecord {
    /// Encodes the record for storage.
    pub(crate) fn encode(&self) -> bbb_store::Record {
        let mut metadata = RecordMetadata {
            version: VERSION,
            since_ms: unix_ms(self.since),
            expires_ms: self.expires.map(unix_ms),
            writer: Some(self.writer.clone()).filter(|it| *it != Provenance::default()),
            ..RecordMetadata::default()
        };
        if let AssetSource::Fetched(validators) = &self.origin {
            metadata.is_fetched = true;
            metadata.etag.clone_from(&validators.etag);
            metadata.last_modified.clone_from(&validators.last_modified);
            metadata.fresh_until_ms = validators.fresh_until.map(unix_ms);
        }
        // The content is stored as the first reference of its kind.
        let mut blobs = self.blobs.clone();
        let mut directories = self.directories.clone();
        match self.kind {
            AssetKind::Blob => blobs.insert(0, self.content),
            AssetKind::Directory => directories.insert(0, self.content),
        }
        let unlabelled = blobs.into_iter().map(|digest| (String::new(), digest));
        bbb_store::Record {
            value: metadata.encode_to_vec(),
            blobs: unlabelled.collect(),
            trees: directories,
        }
    }

    /// Decodes a stored record. Returns `None` if it is malformed or has another version.
    pub(crate) fn decode(kind: AssetKind, stored: &bbb_store::Record) -> Option<Self> {
        let metadata = RecordMetadata::decode(&*stored.value)
            .ok()
            .filter(|metadata| metadata.version == VERSION)?;
        let mut blobs: Vec<_> = stored.blobs.iter().map(|(_, digest)| *digest).collect();
        let mut directories = stored.trees.clone();
        let first = match kind {
            AssetKind::Blob => &mut blobs,
            AssetKind::Directory => &mut directories,
        };
        if first.is_empty() {
            return None;
        }
        let content = first.remove(0);
        let origin = if metadata.is_fetched {
            AssetSource::Fetched(Validators {
                etag: metadata.etag,
                last_modified: metadata.last_modified,
                fresh_until: metadata.fresh_until_ms.map(from_ms),
            })
        } else {
            AssetSource::Pushed
        };
        Some(Self {
            kind,
            content,
            blobs,
            directories,
            since: from_ms(metadata.since_ms),
            expires: metadata.expires_ms.map(from_ms),
            origin,
            writer: metadata.writer.unwrap_or_default(),
        })
    }

    /// Whether the record can serve a client that accepts nothing older than `oldest`. If
    /// `has_checksum`, a checksum pins the content, so HTTP freshness is ignored.
    pub(crate) fn usability(
        &self,
        now: SystemTime,
        oldest: Option<SystemTime>,
        has_checksum: bool,
    ) -> Usability {
        if self.expires.is_some_and(|expires| expires <= now) {
            return Usability::Unusable;
        }
        let is_too_old = oldest.is_some_and(|oldest| self.since < oldest);
        match &self.origin {
            AssetSource::Pushed if is_too_old => Usability::Unusable,
            AssetSource::Pushed => Usability::Usable,
            AssetSource::Fetched(validators) => {
                let is_fresh =
                    has_checksum || validators.fresh_until.is_none_or(|until| now < until);
                if is_fresh && !is_too_old { Usability::Usable } else { Usability::Stale }
            }
        }
    }
}

/// Whether a record can serve a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Usability {
    /// Serve the record.
    Usable,
    /// Revalidate the record with the origin.
    Stale,
    /// Ignore the record.
    Unusable,
}

fn from_ms(ms: u64) -> SystemTime {
    UNIX_EPOCH.checked_add(Duration::from_millis(ms)).unwrap_or(UNIX_EPOCH)
}

#[cfg(test)]
mod tests {
    use bbb_digest::Function;

    use super::*;

    fn record(kind: AssetKind, origin: AssetSource) -> AssetRecord {
        let digest = |text: &str| Digest::of(Function::Blake3, text.as_bytes());
        AssetRecord {
            kind,
            content: digest("content"),
            blobs: vec![digest("a"), digest("b")],
            directories: vec![digest("c")],
            since: at(100),
            expires: Some(at(200)),
            origin,
            writer: Provenance::default(),
        }
    }

    fn at(seconds: u64) -> SystemTime {
        UNIX_EPOCH + Duration::from_secs(seconds)
    }

    fn validators(fresh_until: Option<u64>) -> AssetSource {
        let etag = Some("\"x\"".to_owned());
        AssetSource::Fetched(Validators {
            etag,
            last_modified: None,
            fresh_until: fresh_until.map(at),
        })
    }

    #[test]
    fn record_round_trips() {
        for kind in [AssetKind::Blob, AssetKind::Directory] {
            for origin in [AssetSource::Pushed, validators(Some(150)), validators(None)] {
                let record = record(kind, origin);
                let stored = record.encode();
                assert_eq!(AssetRecord::decode(kind, &stored), Some(record));
            }
        }
        let nothing = bbb_store::Record::default();
        assert_eq!(AssetRecord::decode(AssetKind::Blob, &nothing), None);
    }

    #[test]
    fn usability_depends_on_age_expiry_and_freshness() {
        use Usability::{Stale, Unusable, Usable};
        let pushed = record(AssetKind::Blob, AssetSource::Pushed);
        let fetched = record(AssetKind::Blob, validators(Some(150)));
        let unlimited = record(AssetKind::Blob, validators(None));
        // record, now, oldest, checked
        let cases = [
            (&pushed, 199, None, false, Usable),
            (&pushed, 200, None, false, Unusable),
            (&pushed, 150, Some(100), false, Usable),
            (&pushed, 150, Some(101), false, Unusable),
            (&fetched, 149, None, false, Usable),
            (&fetched, 150, None, false, Stale),
            (&fetched, 150, None, true, Usable),
            (&fetched, 149, Some(101), true, Stale),
            (&fetched, 200, None, true, Unusable),
            (&unlimited, 199, None, false, Usable),
            (&unlimited, 199, Some(3800), false, Stale),
        ];
        for (record, now, oldest, has_checksum, expected) in cases {
            let found = record.usability(at(now), oldest.map(at), has_checksum);
            assert_eq!(found, expected, "{record:?} at {now}, {oldest:?}, {has_checksum}");
        }
    }
}
