//! A cluster's secret keys and the keys derived from them.
//!
//! A [`SecretKey`] is text that passed a strength check. A [`KeyRing`] holds the
//! cluster name and its keys: the first encrypts what this node sends, and any can decrypt.
//!
//! Derivation uses HKDF-SHA256 (RFC 5869) over a protocol salt, a purpose and the cluster name. No
//! two purposes share a key, and clusters with different names cannot communicate even with equal
//! secrets.
//!
//! Keys are never printed or logged, and are zeroed on drop. That does not cover the caller's
//! copies, such as the command line.

mod error;
mod strength;

use std::{
    fmt,
    io::{self, Read as _},
    path::Path,
    str::FromStr,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
};

use hkdf::Hkdf;
use sha2::Sha256;
use zeroize::Zeroizing;

pub use error::{KeyError, KeyPosition};

/// A longer key most likely comes from the wrong file.
const MAX_KEY_BYTES: usize = 1024;

/// Limit on keys per ring, more than any rotation needs. Each key adds to the cost of a handshake.
pub const MAX_KEYS: usize = 8;

/// A larger file is most likely not a key file.
const MAX_FILE_BYTES: u64 = 64 << 10;

/// Identifies the protocol version. All nodes must derive the same bytes, so any change to the
/// derivation needs a new salt.
const SALT: &[u8] = b"buildbuildbuild cluster v1";

/// The public value from which a [`ClusterTag`] is derived. It protects nothing.
const TAG_SEED: &[u8] = b"open: everybody knows this key";

/// A secret shared by all nodes of a cluster, with an estimated entropy of at least 128 bits.
///
/// The trimmed text itself is the secret. Base64, hexadecimal and long passphrases are accepted,
/// and none is decoded.
#[derive(Clone, PartialEq, Eq)]
pub struct SecretKey(Zeroizing<String>);

impl SecretKey {
    /// Parses comma-separated keys.
    ///
    /// # Errors
    /// If there are no keys or too many, or a key is duplicate, weak or too long.
    pub fn parse_list(text: &str) -> Result<Vec<Self>, KeyError> {
        let positions = (1..).map(KeyPosition::Key);
        collect(positions.zip(text.split(',')))
    }

    /// Parses one key per line, skipping blank lines and lines that begin with `#`.
    ///
    /// # Errors
    /// As for [`parse_list`](Self::parse_list).
    pub fn parse_lines(text: &str) -> Result<Vec<Self>, KeyError> {
        let lines = text.lines().map(str::trim);
        let lines = (1..).map(KeyPosition::Line).zip(lines);
        collect(lines.filter(|(_, line)| !line.is_empty() && !line.starts_with('#')))
    }

    /// Reads a file in the format of [`parse_lines`](Self::parse_lines). Blocks on I/O.
    ///
    /// # Errors
    /// If the file is unreadable, too large or not UTF-8, or its keys are invalid.
    pub fn read_file(path: &Path) -> Result<Vec<Self>, KeyError> {
        let unreadable = |cause| KeyError::Unreadable { path: path.to_owned(), cause };
        let file = std::fs::File::open(path).map_err(unreadable)?;
        let mut bytes = Zeroizing::new(Vec::new());
        file.take(MAX_FILE_BYTES + 1).read_to_end(&mut bytes).map_err(unreadable)?;
        if bytes.len() as u64 > MAX_FILE_BYTES {
            return Err(KeyError::LargeFile { path: path.to_owned(), max_bytes: MAX_FILE_BYTES });
        }
        let text = Zeroizing::new(bbb_textfile::decode(&bytes));
        let mut keys = text.lines().filter(|line| !line.trim_start().starts_with('#'));
        if keys.any(|line| line.contains(char::REPLACEMENT_CHARACTER)) {
            let advice = "it is not text; make a key with: openssl rand -base64 32";
            return Err(unreadable(io::Error::other(advice)));
        }
        Self::parse_lines(&text)
            .map_err(|cause| KeyError::InFile { path: path.to_owned(), cause: Box::new(cause) })
    }
}

impl FromStr for SecretKey {
    type Err = KeyError;

    fn from_str(text: &str) -> Result<Self, KeyError> {
        let text = text.trim();
        if text.is_empty() {
            return Err(KeyError::Missing);
        }
        if text.len() > MAX_KEY_BYTES {
            return Err(KeyError::TooLong { bytes: text.len(), max_bytes: MAX_KEY_BYTES });
        }
        let bits = strength::bits(text);
        if bits < strength::MIN_BITS {
            return Err(KeyError::Weak { bits });
        }
        Ok(Self(Zeroizing::new(text.to_owned())))
    }
}

impl fmt::Debug for SecretKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("SecretKey(..)")
    }
}

/// Parses each key. An error carries the position of the first invalid one.
fn collect<'a>(
    texts: impl Iterator<Item = (KeyPosition, &'a str)>,
) -> Result<Vec<SecretKey>, KeyError> {
    let mut keys = Vec::new();
    for (position, text) in texts {
        let at_position = |cause| KeyError::At { position, cause: Box::new(cause) };
        keys.push(text.parse().map_err(at_position)?);
        check_last_key(&keys).map_err(at_position)?;
    }
    if keys.is_empty() { Err(KeyError::Missing) } else { Ok(keys) }
}

/// Fails if the last key exceeds the limit or is a duplicate.
fn check_last_key(keys: &[SecretKey]) -> Result<(), KeyError> {
    if keys.len() > MAX_KEYS {
        return Err(KeyError::TooMany { max: MAX_KEYS });
    }
    match keys.split_last() {
        Some((last, before)) if before.contains(last) => Err(KeyError::Duplicate),
        _ => Ok(()),
    }
}

/// The keys of one cluster. The first encrypts, and any can decrypt. Cheap to clone.
#[derive(Clone)]
pub struct KeyRing(Arc<KeyRingData>);

struct KeyRingData {
    cluster_name: String,
    tag: ClusterTag,
    keys: Vec<RootKey>,
    mismatches: AtomicU64,
}

impl KeyRing {
    /// Creates the ring of a cluster.
    ///
    /// # Errors
    /// If there is no key, a duplicate, or more than [`MAX_KEYS`].
    pub fn new(cluster_name: &str, keys: &[SecretKey]) -> Result<Self, KeyError> {
        if keys.is_empty() {
            return Err(KeyError::Missing);
        }
        for count in 1..=keys.len() {
            check_last_key(&keys[..count])?;
        }
        let roots = keys.iter().map(|key| RootKey::new(cluster_name, key.0.as_bytes())).collect();
        Ok(Self::of(cluster_name, roots))
    }

    /// A ring that all tests and fuzz targets with this cluster name share.
    #[cfg(any(test, feature = "hostile"))]
    pub(crate) fn for_tests(cluster_name: &str) -> Self {
        Self::of(cluster_name, vec![RootKey::new(cluster_name, b"a test's key")])
    }

    fn of(cluster_name: &str, keys: Vec<RootKey>) -> Self {
        Self(Arc::new(KeyRingData {
            cluster_name: cluster_name.to_owned(),
            tag: ClusterTag(*RootKey::new(cluster_name, TAG_SEED).derive(b"cluster tag")),
            keys,
            mismatches: AtomicU64::new(0),
        }))
    }

    /// How many packets came from nodes that have this cluster's name but not its key.
    pub fn mismatches(&self) -> u64 {
        self.0.mismatches.load(Ordering::Relaxed)
    }

    pub(crate) fn count_mismatch(&self) {
        self.0.mismatches.fetch_add(1, Ordering::Relaxed);
    }

    /// `--cluster_name`, which is part of every derived key.
    pub fn cluster_name(&self) -> &str {
        &self.0.cluster_name
    }

    /// The cluster's public identifier, derived from its name alone.
    pub fn tag(&self) -> ClusterTag {
        self.0.tag
    }

    /// All keys, starting with the one that encrypts. There is at least one.
    pub(crate) fn roots(&self) -> &[RootKey] {
        &self.0.keys
    }
}

impl fmt::Debug for KeyRing {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("KeyRing")
            .field("cluster_name", &self.0.cluster_name)
            .field("keys", &self.0.keys.len())
            .finish()
    }
}

/// A four-byte hash of a cluster name, displayed as eight hexadecimal digits.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct ClusterTag(pub(crate) [u8; 4]);

impl fmt::Display for ClusterTag {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:08x}", u32::from_be_bytes(self.0))
    }
}

/// A key's public identifier, sent unencrypted. The key cannot be recovered from it.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) struct KeyId(pub(crate) [u8; 4]);

impl fmt::Display for KeyId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:08x}", u32::from_be_bytes(self.0))
    }
}

/// A key of a cluster, from which keys for purposes are derived.
pub(crate) struct RootKey {
    pub(crate) id: KeyId,
    cluster_name: String,
    /// HKDF's pseudorandom key, extracted from the secret.
    pseudorandom: Zeroizing<[u8; 32]>,
}

impl RootKey {
    fn new(cluster_name: &str, secret: &[u8]) -> Self {
        let (pseudorandom, _) = Hkdf::<Sha256>::extract(Some(SALT), secret);
        let mut root = Self {
            id: KeyId([0; 4]),
            cluster_name: cluster_name.to_owned(),
            pseudorandom: Zeroizing::new(pseudorandom.into()),
        };
        root.id = KeyId(*root.derive(b"key id"));
        root
    }

    /// Derives the key for `purpose`, which must not contain a zero byte.
    #[expect(clippy::expect_used, reason = "both lengths are constants within HKDF's bounds")]
    pub(crate) fn derive<const BYTES: usize>(&self, purpose: &[u8]) -> Zeroizing<[u8; BYTES]> {
        const { assert!(BYTES <= 32) };
        let mut key = Zeroizing::new([0; BYTES]);
        let hkdf = Hkdf::<Sha256>::from_prk(&*self.pseudorandom).expect("as long as the hash");
        hkdf.expand_multi_info(&[purpose, &[0], self.cluster_name.as_bytes()], &mut *key)
            .expect("at most as long as the hash");
        key
    }
}

#[cfg(test)]
mod tests;
