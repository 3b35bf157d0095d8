//! The byte layout of blobs and results in bucket format 1. It is self-describing, because servers
//! may drop object metadata.
//!
//! ```text
//! blob   = head body [index]
//! head   = skippable frame (RFC 8878) of 16 bytes: magic, length 8, "bbb", version '1', encoding 'i' or 'z', 3 zeros
//! body   = the blob as it is ('i'), or zstd frames that decode to it ('z')
//! index  = skippable frame, for blobs of more than [`SMALL_BYTES`]:
//!          the hash of each chunk of the decoded blob (16 bytes of BLAKE3 each),
//!          the end of each segment of the body, encoded and decoded (8 bytes each),
//!          trailer: checksum (32), segments (4), chunk size as a power of two (1), encoding (1), zeros (2),
//!          length of the whole index frame (4), "bbbi"
//! result = magic line, 'i' or 'z', checksum (32), length decoded (4), `ActionResult` (as it is, or as zstd)
//! ```
//!
//! Numbers are little-endian. A compressed blob object, including head and index, is a valid zstd
//! stream for any decoder. A segment is a run of whole frames at which a range read can start. A
//! chunk is the unit of verification, so range reads are verified too.

use bbb_bucket_layout::damage::Damage;
use bbb_digest::Digest;
use bbb_store::{ActionResult, Encoding, zstd};
use bytes::Bytes;
use object_store::path::Path;
use prost::Message as _;

/// Blobs up to this size are read whole; larger ones are streamed and have an index.
pub(super) const SMALL_BYTES: u64 = 4 << 20;

/// The length of the head in bytes.
pub(super) const HEAD_LEN: u64 = 16;

/// How much of an object's end is read to find the index: enough for a blob of 2 GiB.
pub(super) const INDEX_GUESS_BYTES: u64 = 64 << 10;

/// The largest index that is read: more than a blob of 1 TiB has.
pub(super) const MAX_INDEX_BYTES: u64 = 8 << 20;

/// The largest result that is read, encoded.
pub(super) const MAX_RESULT_BYTES: u64 = 64 << 20;

/// One of the magic numbers of a skippable zstd frame.
pub(super) const SKIPPABLE: u32 = 0x184D_2A5B;
const HEAD_MAGIC: &[u8; 4] = b"bbb1";
pub(super) const INDEX_MAGIC: &[u8; 4] = b"bbbi";
pub(super) const TRAILER_LEN: usize = 48;
pub(super) const FRAME_HEADER_LEN: usize = 8;

pub(super) const RESULT_MAGIC: &[u8] = b"bbb result 1\n";
const CHECKSUM_LEN: usize = 32;

/// The hash by which a chunk is checked.
pub(super) type ChunkHash = [u8; 16];

pub(super) fn chunk_hash(chunk: &[u8]) -> ChunkHash {
    let hash = blake3::hash(chunk);
    let mut short = [0; 16];
    short.copy_from_slice(&hash.as_bytes()[..16]);
    short
}

/// The head of an object with this encoding.
pub(super) fn head(encoding: Encoding) -> [u8; HEAD_LEN as usize] {
    let mut head = [0; HEAD_LEN as usize];
    head[..4].copy_from_slice(&SKIPPABLE.to_le_bytes());
    head[4..8].copy_from_slice(&8_u32.to_le_bytes());
    head[8..12].copy_from_slice(HEAD_MAGIC);
    head[12] = letter(encoding);
    head
}

/// Reads an object's head.
pub(super) fn parse_head(object: &[u8]) -> Result<Encoding, Damage> {
    let found = object.get(..HEAD_LEN as usize).ok_or_else(|| Damage::new("is too short"))?;
    [Encoding::Identity, Encoding::Zstd]
        .into_iter()
        .find(|encoding| found == head(*encoding))
        .ok_or_else(|| Damage::new("has an unknown header"))
}

pub(super) const fn letter(encoding: Encoding) -> u8 {
    match encoding {
        Encoding::Identity => b'i',
        Encoding::Zstd => b'z',
    }
}

const fn encoding_of(letter: u8) -> Option<Encoding> {
    match letter {
        b'i' => Some(Encoding::Identity),
        b'z' => Some(Encoding::Zstd),
        _ => None,
    }
}

/// The seek table and chunk hashes of a big object.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct ObjectIndex {
    /// How the body is encoded.
    pub(super) encoding: Encoding,
    /// The size of the blob, decoded.
    pub(super) size_bytes: u64,
    /// The size of a chunk as a power of two; the last one may be shorter.
    pub(super) chunk_log: u32,
    /// The hash of each chunk.
    pub(super) chunks: Vec<ChunkHash>,
    /// The end of each segment. Empty for an uncompressed body.
    pub(super) segments: Vec<Segment>,
}

/// A run of whole zstd frames, given by its end offsets in the body and in the decoded blob.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Segment {
    pub(super) encoded_end: u64,
    pub(super) decoded_end: u64,
}

impl ObjectIndex {
    /// The size of a chunk.
    pub(super) const fn chunk_bytes(&self) -> u64 {
        1 << self.chunk_log
    }

    /// The length of the body.
    pub(super) fn body_bytes(&self) -> u64 {
        match self.encoding {
            Encoding::Identity => self.size_bytes,
            Encoding::Zstd => self.segments.last().map_or(0, |segment| segment.encoded_end),
        }
    }

    /// Where decoding must start to reach the offset `decoded`: the end of the preceding segment.
    pub(super) fn segment_before(&self, decoded: u64) -> Segment {
        let after = self.segments.partition_point(|segment| segment.decoded_end <= decoded);
        after.checked_sub(1).map_or(Segment::default(), |before| self.segments[before])
    }

    /// The body offset up to which a reader must fetch to decode everything before `decoded_end`.
    pub(super) fn encoded_end(&self, decoded_end: u64) -> u64 {
        match self.encoding {
            Encoding::Identity => decoded_end,
            Encoding::Zstd => {
                let at = self.segments.partition_point(|segment| segment.decoded_end < decoded_end);
                self.segments.get(at).map_or(self.body_bytes(), |segment| segment.encoded_end)
            }
        }
    }

    /// Reads the length of the index frame from the last bytes of an object.
    pub(super) fn len_by_end(end: &[u8]) -> Result<u64, Damage> {
        let bad = || Damage::new("does not end in an index");
        let trailer = end.len().checked_sub(TRAILER_LEN).map(|at| &end[at..]).ok_or_else(bad)?;
        // The length is the four bytes before the magic that ends the trailer.
        let len = u64::from(read_u32_le(&trailer[40..44]));
        let is_plausible = (TRAILER_LEN as u64..=MAX_INDEX_BYTES).contains(&len);
        if trailer.ends_with(INDEX_MAGIC) && is_plausible { Ok(len) } else { Err(bad()) }
    }

    /// Parses the index of an object of `object_bytes` bytes. `end` is a suffix of the object that
    /// contains the whole index frame.
    pub(super) fn parse(digest: Digest, end: &[u8], object_bytes: u64) -> Result<Self, Damage> {
        let len = Self::len_by_end(end)?;
        let frame = usize::try_from(len)
            .ok()
            .and_then(|len| end.len().checked_sub(len))
            .map(|at| &end[at..])
            .filter(|frame| frame.len() >= FRAME_HEADER_LEN + TRAILER_LEN)
            .ok_or_else(|| Damage::new("is too short for its index"))?;
        let (payload, trailer) =
            frame[FRAME_HEADER_LEN..].split_at(frame.len() - FRAME_HEADER_LEN - TRAILER_LEN);
        let (checksum, rest) = trailer.split_at(CHECKSUM_LEN);
        if index_checksum(digest, payload, rest).as_bytes() != checksum {
            return Err(Damage::new("has an index with a wrong checksum"));
        }
        let index = Self::from_payload(digest.size_bytes(), payload, rest)
            .ok_or_else(|| Damage::new("has an inconsistent index"))?;
        match HEAD_LEN.checked_add(index.body_bytes()).and_then(|bytes| bytes.checked_add(len)) {
            Some(bytes) if bytes == object_bytes => Ok(index),
            _ => Err(Damage::new(format!("has {object_bytes} bytes, which contradicts its index"))),
        }
    }

    /// Parses the payload and the trailer after the checksum, or returns `None` if they are
    /// inconsistent. The caller verifies the checksum.
    pub(super) fn from_payload(size_bytes: u64, payload: &[u8], rest: &[u8]) -> Option<Self> {
        let segments = read_u32_le(&rest[..4]) as usize;
        let chunk_log = u32::from(rest[4]);
        let encoding = encoding_of(rest[5])?;
        if !(16..=24).contains(&chunk_log) {
            return None;
        }
        let count = usize::try_from(size_bytes.div_ceil(1 << chunk_log)).ok()?;
        let (hashes, ends) = payload.split_at_checked(count.checked_mul(16)?)?;
        if ends.len() != segments.checked_mul(16)? {
            return None;
        }
        let (hashes, _) = hashes.as_chunks::<16>();
        let (ends, _) = ends.as_chunks::<8>();
        let (pairs, _) = ends.as_chunks();
        let segments: Vec<Segment> = pairs
            .iter()
            .map(|&[encoded, decoded]| Segment {
                encoded_end: u64::from_le_bytes(encoded),
                decoded_end: u64::from_le_bytes(decoded),
            })
            .collect();
        let rises = segments.windows(2).all(|pair| {
            pair[0].encoded_end < pair[1].encoded_end && pair[0].decoded_end < pair[1].decoded_end
        });
        let ends_right = match encoding {
            Encoding::Identity => segments.is_empty(),
            Encoding::Zstd => segments.last().is_some_and(|last| last.decoded_end == size_bytes),
        };
        (rises && ends_right).then(|| Self {
            encoding,
            size_bytes,
            chunk_log,
            chunks: hashes.to_vec(),
            segments,
        })
    }
}

pub(super) fn index_checksum(digest: Digest, payload: &[u8], rest: &[u8]) -> blake3::Hash {
    let mut hasher = blake3::Hasher::new_derive_key("buildbuildbuild index in a bucket 1");
    update_with_digest(&mut hasher, digest);
    hasher.update(payload);
    hasher.update(rest);
    hasher.finalize()
}

fn update_with_digest(hasher: &mut blake3::Hasher, digest: Digest) {
    for part in [digest.function().name().as_bytes(), digest.hash()] {
        hasher.update(&(part.len() as u64).to_le_bytes());
        hasher.update(part);
    }
    hasher.update(&digest.size_bytes().to_le_bytes());
}

/// Decodes a little-endian `u32`.
fn read_u32_le(bytes: &[u8]) -> u32 {
    bytes.iter().rev().fold(0, |number, byte| number << 8 | u32::from(*byte))
}

/// Verifies and decodes the result stored under `key`.
pub(super) fn decode_result(key: &Path, object: &[u8]) -> Result<ActionResult, Damage> {
    let bad = |what: &str| Damage::new(format!("is not a valid result: {what}"));
    let rest = object.strip_prefix(RESULT_MAGIC).ok_or_else(|| bad("its header is unknown"))?;
    let (letter, rest) = rest.split_first().ok_or_else(|| bad("it is too short"))?;
    let (checksum, rest) =
        rest.split_at_checked(CHECKSUM_LEN).ok_or_else(|| bad("it is too short"))?;
    if result_checksum(key, *letter, rest).as_bytes() != checksum {
        return Err(bad("its checksum is wrong"));
    }
    let (len, payload) = rest.split_at_checked(4).ok_or_else(|| bad("it is too short"))?;
    let len = read_u32_le(len);
    let decoded = match encoding_of(*letter) {
        Some(Encoding::Identity) => Bytes::copy_from_slice(payload),
        Some(Encoding::Zstd) if u64::from(len) <= MAX_RESULT_BYTES => {
            zstd::decode_bytes(payload, len as usize).map_err(|error| bad(&error.to_string()))?
        }
        _ => return Err(bad("its encoding is unknown")),
    };
    ActionResult::decode(decoded).map_err(|error| bad(&error.to_string()))
}

pub(super) fn result_checksum(key: &Path, letter: u8, rest: &[u8]) -> blake3::Hash {
    let mut hasher = blake3::Hasher::new_derive_key("buildbuildbuild result in a bucket 1");
    // The key's prefix is left out, so that a bucket can be copied to another prefix.
    let key_suffix = key_suffix(key);
    hasher.update(&(key_suffix.len() as u64).to_le_bytes());
    hasher.update(key_suffix.as_bytes());
    hasher.update(&[letter]);
    hasher.update(rest);
    hasher.finalize()
}

/// The last four parts of a key: kind, instance, function and digest.
fn key_suffix(key: &Path) -> &str {
    let key = key.as_ref();
    key.rmatch_indices('/').nth(3).map_or(key, |(at, _)| &key[at + 1..])
}

#[cfg(test)]
mod tests {
    use bbb_digest::Function;
    use proptest::prelude::*;

    use super::*;
    use crate::samples::{index_frame, record_object};

    fn index() -> (Digest, ObjectIndex, u64) {
        let digest = Digest::from_raw(Function::Sha256, &[7; 32], (5 << 20) + 1).unwrap();
        let segment = |encoded_end, decoded_end| Segment { encoded_end, decoded_end };
        let index = ObjectIndex {
            encoding: Encoding::Zstd,
            size_bytes: digest.size_bytes(),
            chunk_log: 20,
            chunks: (0..6).map(|at| [at; 16]).collect(),
            segments: vec![segment(1000, 3 << 20), segment(1500, (5 << 20) + 1)],
        };
        let object_bytes = HEAD_LEN + 1500 + index_frame(&index, digest).len() as u64;
        (digest, index, object_bytes)
    }

    #[test]
    fn index_parses_only_if_intact_and_for_its_own_blob() {
        let (digest, index, object_bytes) = index();
        let frame = index_frame(&index, digest);
        let end = [&[1; 99][..], &frame].concat();
        assert_eq!(ObjectIndex::len_by_end(&end).unwrap(), frame.len() as u64);
        assert_eq!(ObjectIndex::parse(digest, &end, object_bytes).unwrap(), index);
        assert!(ObjectIndex::parse(digest, &end, object_bytes + 1).is_err());
        let other = Digest::from_raw(Function::Sha256, &[8; 32], digest.size_bytes()).unwrap();
        assert!(ObjectIndex::parse(other, &end, object_bytes).is_err());
        for at in FRAME_HEADER_LEN..frame.len() {
            let mut damaged = frame.clone();
            damaged[at] ^= 1;
            assert!(ObjectIndex::parse(digest, &damaged, object_bytes).is_err(), "byte {at}");
        }
        assert!(ObjectIndex::parse(digest, &frame[1..], object_bytes).is_err());
    }

    #[test]
    fn index_maps_decoded_offsets_to_body_offsets() {
        let (_, index, _) = index();
        assert_eq!(index.segment_before(0), Segment::default());
        assert_eq!(index.segment_before((3 << 20) - 1), Segment::default());
        assert_eq!(index.segment_before(3 << 20), index.segments[0]);
        assert_eq!(index.encoded_end(1), 1000);
        assert_eq!(index.encoded_end(3 << 20), 1000);
        assert_eq!(index.encoded_end((3 << 20) + 1), 1500);
        assert_eq!(index.body_bytes(), 1500);
    }

    #[test]
    fn head_round_trips_and_rejects_corruption() {
        for encoding in [Encoding::Identity, Encoding::Zstd] {
            let head = head(encoding);
            assert_eq!(parse_head(&head).unwrap(), encoding);
            // A zstd decoder skips the head.
            assert_eq!(zstd::decode_bytes(&head, 0).unwrap(), Bytes::new());
            assert!(parse_head(&head[..15]).is_err());
            for at in 0..head.len() {
                let mut damaged = head;
                damaged[at] ^= 0x80;
                assert!(parse_head(&damaged).is_err(), "byte {at}");
            }
        }
    }

    #[test]
    fn result_decodes_only_if_intact_and_under_its_own_key() {
        let key = Path::from("p/v1/2c/ac/!/sha256/2c-5");
        for encoding in [Encoding::Identity, Encoding::Zstd] {
            let result = ActionResult { stdout_raw: vec![7; 1000], ..ActionResult::default() };
            let object = record_object(&key, &result, encoding).unwrap();
            assert_eq!(decode_result(&key, &object).unwrap(), result);
            let moved = Path::from("elsewhere/v1/2c/ac/!/sha256/2c-5");
            assert_eq!(decode_result(&moved, &object).unwrap(), result);
            for other in ["p/v1/2c/ac/x/sha256/2c-5", "p/v1/2c/ac/!/sha256/2c-6"] {
                assert!(decode_result(&Path::from(other), &object).is_err());
            }
            for at in 0..object.len() {
                let mut damaged = object.clone();
                damaged[at] ^= 1;
                assert!(decode_result(&key, &damaged).is_err(), "byte {at}");
                assert!(decode_result(&key, &object[..at]).is_err(), "cut at {at}");
            }
        }
    }

    proptest! {
        #[test]
        fn parsers_do_not_panic_on_arbitrary_bytes(mut bytes: Vec<u8>, object_bytes: u64, len in 0_u32..200) {
            let (digest, ..) = index();
            let _ = parse_head(&bytes);
            let _ = decode_result(&Path::from("a"), &bytes);
            bytes.extend_from_slice(&len.to_le_bytes());
            bytes.extend_from_slice(INDEX_MAGIC);
            let _ = ObjectIndex::parse(digest, &bytes, object_bytes);
        }
    }
}
