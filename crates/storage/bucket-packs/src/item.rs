//! Encodes, compresses and verifies the items inside a pack. An item is one small blob, one record
//! such as an action result, or the chunk list of a large blob. Does no I/O.
//!
//! ```text
//! item = checksum (16 bytes of BLAKE3 over the key and the rest), encoding ('i' or 'z'), content (as it is, or as zstd)
//! ```

use bbb_bucket_layout::{compression::compress_if_worthwhile, damage::Damage, keys::ObjectKind};
use bbb_digest::{Digest, Function};
use bbb_store::{ActionResult, Encoding, zstd};
use bytes::Bytes;
use prost::Message;

use super::entry::{Key, KeySpace};

const CHECKSUM_BYTES: usize = 16;

/// The size of an item's checksum and encoding byte.
pub(super) const OVERHEAD_BYTES: u64 = CHECKSUM_BYTES as u64 + 1;

/// The largest record or list of chunks, encoded.
pub(super) const MAX_MESSAGE_BYTES: u64 = 64 << 20;

/// Smaller content is not worth compressing.
const MIN_COMPRESSED_BYTES: usize = 256;

/// Encodes content, compressed if that is allowed and saves space.
pub(super) fn encode(key: Key, content: &[u8], compress: bool) -> Vec<u8> {
    let should_try = compress && content.len() >= MIN_COMPRESSED_BYTES;
    match should_try.then(|| compress_if_worthwhile(content).ok().flatten()).flatten() {
        Some(frame) => wrap(key, Encoding::Zstd, &frame),
        None => wrap(key, Encoding::Identity, content),
    }
}

/// Makes an item of content that is already in `encoding`.
pub(super) fn wrap(key: Key, encoding: Encoding, body: &[u8]) -> Vec<u8> {
    let letter = [if encoding == Encoding::Zstd { b'z' } else { b'i' }];
    [&checksum(key, &letter, body)[..], &letter, body].concat()
}

/// Checks that an item is whole and belongs to `key`.
pub(super) fn verify(key: Key, item: &[u8]) -> Result<(), Damage> {
    match item.split_at_checked(CHECKSUM_BYTES) {
        Some((stored, rest)) if stored == checksum(key, &[], rest) => Ok(()),
        _ => Err(Damage::new("has a wrong checksum")),
    }
}

fn checksum(key: Key, first: &[u8], second: &[u8]) -> [u8; CHECKSUM_BYTES] {
    let mut checksum = [0; CHECKSUM_BYTES];
    let mut hasher = blake3::Hasher::new();
    hasher.update(&key.0).update(first).update(second).finalize_xof().fill(&mut checksum);
    checksum
}

/// A blob that matches its digest.
pub(super) struct DecodedBlob {
    pub(super) bytes: Bytes,
    /// The stored zstd frames, if it is compressed.
    pub(super) frames: Option<Bytes>,
}

/// Decodes a blob and verifies it against its digest, which makes the checksum unnecessary.
pub(super) fn decode_blob(digest: Digest, item: &Bytes) -> Result<DecodedBlob, Damage> {
    let blob = decode(item, digest.size_bytes())?;
    match Digest::of(digest.function(), &blob.bytes) {
        found if found == digest => Ok(blob),
        found => Err(Damage::new(format!("contains {found}"))),
    }
}

fn decode(item: &Bytes, size_bytes: u64) -> Result<DecodedBlob, Damage> {
    let letter = item.get(CHECKSUM_BYTES).ok_or_else(|| Damage::new("is too short"))?;
    let body = item.slice(CHECKSUM_BYTES + 1..);
    match letter {
        b'i' => Ok(DecodedBlob { bytes: body, frames: None }),
        b'z' if size_bytes <= MAX_MESSAGE_BYTES => zstd::decode_bytes(&body, size_bytes as usize)
            .map(|bytes| DecodedBlob { bytes, frames: Some(body) })
            .map_err(|error| Damage::new(error.to_string())),
        _ => Err(Damage::new("has an unknown encoding")),
    }
}

/// Verifies and decodes a record or a list of chunks. `size_bytes` is the decompressed length, and
/// is ignored for an uncompressed item.
pub(super) fn decode_message<M: Message + Default>(
    key: Key,
    item: &Bytes,
    size_bytes: u64,
) -> Result<M, Damage> {
    verify(key, item)?;
    M::decode(decode(item, size_bytes)?.bytes).map_err(|error| Damage::new(error.to_string()))
}

/// The content of a record's item. It repeats the name, which the key does not reveal.
#[derive(Clone, PartialEq, Message)]
pub(super) struct StoredRecord {
    #[prost(string, tag = "1")]
    pub(super) instance: String,
    #[prost(string, tag = "2")]
    function: String,
    #[prost(bytes = "vec", tag = "3")]
    hash: Vec<u8>,
    #[prost(uint64, tag = "4")]
    size_bytes: u64,
    #[prost(message, optional, tag = "5")]
    pub(super) message: Option<ActionResult>,
}

impl StoredRecord {
    pub(super) fn new(space: &KeySpace, name: Digest, message: ActionResult) -> Self {
        Self {
            instance: space.instance.clone(),
            function: name.function().name().to_owned(),
            hash: name.hash().to_vec(),
            size_bytes: name.size_bytes(),
            message: Some(message),
        }
    }
}

/// The content of a large blob's item, which is never compressed. The chunks are blobs of the same
/// instance.
#[derive(Clone, PartialEq, Message)]
pub(super) struct ChunkList {
    #[prost(string, tag = "1")]
    instance: String,
    #[prost(string, tag = "2")]
    function: String,
    /// The hashes of the chunks, one after the other.
    #[prost(bytes = "vec", tag = "3")]
    hashes: Vec<u8>,
    #[prost(uint32, repeated, tag = "4")]
    sizes: Vec<u32>,
}

/// The chunks of a blob, in order.
#[derive(Clone, Debug)]
pub(super) struct Chunks {
    pub(super) space: KeySpace,
    pub(super) digests: Vec<Digest>,
}

impl Chunks {
    pub(super) fn keys(&self) -> Vec<Key> {
        self.digests.iter().map(|chunk| self.space.key(*chunk)).collect()
    }

    pub(super) fn encode(&self, key: Key, function: Function) -> Vec<u8> {
        let list = ChunkList {
            instance: self.space.instance.clone(),
            function: function.name().to_owned(),
            hashes: self.digests.iter().flat_map(|chunk| chunk.hash()).copied().collect(),
            sizes: self.digests.iter().map(|chunk| chunk.size_bytes() as u32).collect(),
        };
        wrap(key, Encoding::Identity, &list.encode_to_vec())
    }

    /// Verifies and decodes the item of a blob of `size_bytes`.
    pub(super) fn decode(key: Key, item: &Bytes, size_bytes: u64) -> Result<Self, Damage> {
        let list: ChunkList = decode_message(key, item, 0)?;
        let digests = || {
            let function = Function::from_name(&list.function)?;
            let hash_bytes = Digest::empty(function).hash().len();
            let sizes = list.sizes.iter().map(|size| u64::from(*size));
            let is_consistent = list.hashes.len() == hash_bytes * list.sizes.len()
                && sizes.clone().sum::<u64>() == size_bytes;
            let digests = list.hashes.chunks(hash_bytes).zip(sizes);
            let digests = digests.map(|(hash, size)| Digest::from_raw(function, hash, size).ok());
            is_consistent.then(|| digests.collect()).flatten()
        };
        let digests = digests().ok_or_else(|| Damage::new("is an inconsistent list of chunks"))?;
        Ok(Self { space: KeySpace { kind: ObjectKind::Blob, instance: list.instance }, digests })
    }
}
