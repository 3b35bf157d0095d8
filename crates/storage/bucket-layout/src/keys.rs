//! Builds and parses the object keys of format 1, and those of the metadata that both formats have.
//!
//! ```text
//! <prefix>/v1/<hh>/cas/<instance>/<function>/<hash>-<size>   blobs
//! <prefix>/v1/<hh>/ac/<instance>/<function>/<hash>-<size>    results, by the digest of the action
//! <prefix>/v1/<hh>/log/<instance>/<function>/<hash>-<size>   pages of logs, by a digest of their names
//! <prefix>/v1/<hh>/asset/<instance>/<function>/<hash>-<size> records of remote assets, by a digest of their identifiers
//! <prefix>/v1/meta/<name>                                    metadata of the bucket and its nodes
//! ```
//!
//! `<hh>` is the first two hex digits of the hash. S3 serves a few thousand requests a second per
//! prefix, so 256 prefixes spread the load.

use bbb_digest::{Digest, Function, InstanceName};
use bbb_store::{Section, segment};
use object_store::path::Path;

/// The layout version, which is part of every key.
const VERSION: &str = "v1";

/// Escapes the bytes of an instance name that are unsafe in keys. Every server accepts this
/// character unchanged.
const ESCAPE: char = '!';

/// The folder of log journals, below `meta`.
pub const JOURNAL: &str = "journal";

/// The folder, below `meta`, where format 1's garbage collector lists the keys that it is about to
/// delete.
pub const ANNOUNCED: &str = "doomed";

/// The folder of the lists of deletes in flight, below `meta`.
pub const IN_FLIGHT: &str = "deleting";

/// The folder of temporary copies, below `meta`.
pub const TEMPORARY_COPIES: &str = "aside";

/// The kinds of objects that are keyed by a digest.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum ObjectKind {
    /// A blob.
    Blob,
    /// The result of an action.
    Result,
    /// A page that maps logs to their blobs.
    Log,
    /// A record that maps a remote asset to its blob or directory.
    Asset,
}

impl ObjectKind {
    /// Every kind.
    pub const ALL: [Self; 4] = [Self::Blob, Self::Result, Self::Log, Self::Asset];

    /// The name of the kind in messages.
    pub const fn noun(self) -> &'static str {
        match self {
            Self::Blob => "blob",
            Self::Result => "result",
            Self::Log => "log page",
            Self::Asset => "asset record",
        }
    }

    const fn folder(self) -> &'static str {
        match self {
            Self::Blob => "cas",
            Self::Result => "ac",
            Self::Log => "log",
            Self::Asset => "asset",
        }
    }
}

impl From<Section> for ObjectKind {
    fn from(section: Section) -> Self {
        match section {
            Section::Results => Self::Result,
            Section::LogPages => Self::Log,
            Section::Records => Self::Asset,
        }
    }
}

/// Builds and parses the keys below one prefix.
#[derive(Clone, Debug)]
pub struct ObjectKeys {
    /// Without a trailing slash.
    root: String,
}

impl ObjectKeys {
    /// The keys below a prefix, which may be empty.
    pub fn new(prefix: &Path) -> Self {
        let root = prefix.clone().join(VERSION);
        Self { root: root.into() }
    }

    /// The prefix of all keys.
    pub fn root(&self) -> &str {
        &self.root
    }

    /// The folder of all these keys.
    pub fn folder(&self) -> Path {
        raw(self.root.clone())
    }

    /// The key of an *entry*: an object of an instance that is named by a digest.
    pub fn entry(&self, kind: ObjectKind, instance: &InstanceName, digest: Digest) -> Path {
        let root = &self.root;
        let folder = kind.folder();
        let function = digest.function();
        let hex = digest.hex();
        let size_bytes = digest.size_bytes();
        let shard = &hex.as_str()[..2];
        let instance = instance_segment(instance);
        raw(format!("{root}/{shard}/{folder}/{instance}/{function}/{hex}-{size_bytes}"))
    }

    /// The key of a metadata object. `name` consists of letters, digits, `-` and `/`.
    pub fn meta(&self, name: &str) -> Path {
        raw(format!("{}/meta/{name}", self.root))
    }

    /// The key under which a damaged object is quarantined.
    pub fn quarantine_key(&self, key: &Path) -> Path {
        let relative_key = key.as_ref().strip_prefix(&self.root).unwrap_or(key.as_ref());
        self.meta(&format!("quarantine/{}", relative_key.trim_start_matches('/')))
    }

    /// Parses an entry's key, of any instance. Returns `None` for other keys.
    pub fn parse(&self, key: &Path) -> Option<(ObjectKind, Digest)> {
        self.parse_with_instance(key).map(|(kind, _, digest)| (kind, digest))
    }

    /// Like [`Self::parse`], with the [segment](instance_segment) of the instance.
    pub fn parse_with_instance<'a>(&self, key: &'a Path) -> Option<(ObjectKind, &'a str, Digest)> {
        let rest = key.as_ref().strip_prefix(&self.root)?.strip_prefix('/')?;
        let mut segments = rest.split('/');
        let mut next = || segments.next();
        let shard = next()?;
        let folder = next()?;
        let instance = next()?;
        let function = next()?;
        let name = next()?;
        let kind = ObjectKind::ALL.into_iter().find(|kind| kind.folder() == folder)?;
        let (hex, size) = name.split_once('-')?;
        // Accept only the canonical size: no sign, no leading zeros.
        let size_bytes: i64 =
            size.parse().ok().filter(|parsed: &i64| parsed.to_string() == size)?;
        let digest = Digest::parse(Function::from_name(function)?, hex, size_bytes).ok()?;
        (next().is_none() && hex.starts_with(shard) && shard.len() == 2)
            .then_some((kind, instance, digest))
    }
}

/// The name of an instance as one segment of a key.
pub fn instance_segment(instance: &InstanceName) -> String {
    segment(instance, ESCAPE)
}

/// Converts an already escaped key without escaping it again.
fn raw(key: String) -> Path {
    let key = key.trim_start_matches('/');
    Path::parse(key).unwrap_or_else(|_| Path::from(key))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn digest() -> Digest {
        Digest::of(Function::Sha256, b"hello")
    }

    #[test]
    fn keys_look_as_documented() {
        let keys = ObjectKeys::new(&Path::from("team/cache"));
        let hex = digest().hex();
        let key = |kind, name: &str| keys.entry(kind, &name.parse().unwrap(), digest()).to_string();
        assert_eq!(
            key(ObjectKind::Blob, "main/ci"),
            format!("team/cache/v1/2c/cas/main!2Fci/sha256/{hex}-5")
        );
        assert_eq!(key(ObjectKind::Result, ""), format!("team/cache/v1/2c/ac/!/sha256/{hex}-5"));
        assert_eq!(keys.meta("lease").to_string(), "team/cache/v1/meta/lease");
        let entry = keys.entry(ObjectKind::Blob, &InstanceName::default(), digest());
        let quarantine_key = format!("team/cache/v1/meta/quarantine/2c/cas/!/sha256/{hex}-5");
        assert_eq!(keys.quarantine_key(&entry).to_string(), quarantine_key);
        assert_eq!(ObjectKeys::new(&Path::default()).meta("a/b").to_string(), "v1/meta/a/b");
    }

    #[test]
    fn keys_round_trip() {
        for prefix in ["", "a", "a b/ü%20"] {
            let keys = ObjectKeys::new(&Path::from(prefix));
            for function in Function::ALL {
                for (kind, instance) in
                    ObjectKind::ALL.into_iter().zip(["", "ü/%20 x~#?", "a", "b"])
                {
                    let digest = Digest::of(function, b"hello");
                    let key = keys.entry(kind, &instance.parse().unwrap(), digest);
                    assert_eq!(keys.parse(&key), Some((kind, digest)), "{key}");
                }
            }
        }
    }

    #[test]
    fn foreign_keys_do_not_parse() {
        let keys = ObjectKeys::new(&Path::from("p"));
        let good = keys.entry(ObjectKind::Blob, &InstanceName::default(), digest()).to_string();
        assert!(keys.parse(&Path::from(good.as_str())).is_some());
        let bad = [
            good.replace("p/", "q/"),
            good.replace("/v1/", "/v2/"),
            good.replace("/2c/", "/2d/"),
            good.replace("/cas/", "/other/"),
            good.replace("sha256", "md5"),
            good.replace("-5", "-05"),
            format!("{good}/x"),
            keys.meta("lease").to_string(),
        ];
        for key in bad {
            assert_eq!(keys.parse(&Path::from(key.as_str())), None, "{key}");
        }
    }
}
