//! Makes objects of format 1, for the tests of their reader and of upgrades. The samples in
//! `tests/released` show that the reader agrees with the released writer too.

use std::io;

use bbb_digest::Digest;
use bbb_store::{ActionResult, Encoding, zstd};
use object_store::path::Path;
use prost::Message as _;

use super::object::{
    FRAME_HEADER_LEN, INDEX_MAGIC, ObjectIndex, RESULT_MAGIC, SKIPPABLE, SMALL_BYTES, Segment,
    TRAILER_LEN, chunk_hash, head, index_checksum, letter, result_checksum,
};

/// Chunks have 1 MiB.
const CHUNK_LOG: u32 = 20;

/// The object of a blob. With `frame_bytes`, each piece of that size becomes a zstd frame.
pub fn blob_object(digest: Digest, blob: &[u8], frame_bytes: Option<usize>) -> io::Result<Vec<u8>> {
    let mut body = Vec::new();
    let mut segments = Vec::new();
    let encoding = match frame_bytes {
        None => {
            body.extend_from_slice(blob);
            Encoding::Identity
        }
        Some(frame_bytes) => {
            let mut decoded_end = 0;
            for piece in blob.chunks(frame_bytes) {
                body.extend_from_slice(&zstd::encode_bytes(piece)?);
                decoded_end += piece.len() as u64;
                segments.push(Segment { encoded_end: body.len() as u64, decoded_end });
            }
            Encoding::Zstd
        }
    };
    let size_bytes = digest.size_bytes();
    if size_bytes > SMALL_BYTES {
        let chunks = blob.chunks(1 << CHUNK_LOG).map(chunk_hash).collect();
        let index = ObjectIndex { encoding, size_bytes, chunk_log: CHUNK_LOG, chunks, segments };
        body.extend(index_frame(&index, digest));
    }
    Ok([&head(encoding)[..], &body].concat())
}

/// The object of a record that is stored under `key`.
pub fn record_object(key: &Path, record: &ActionResult, encoding: Encoding) -> io::Result<Vec<u8>> {
    let plain = record.encode_to_vec();
    let mut rest = (plain.len() as u32).to_le_bytes().to_vec();
    match encoding {
        Encoding::Identity => rest.extend(plain),
        Encoding::Zstd => rest.extend(zstd::encode_bytes(&plain)?),
    }
    let checksum = result_checksum(key, letter(encoding), &rest);
    Ok([RESULT_MAGIC, &[letter(encoding)], checksum.as_bytes(), &rest].concat())
}

/// The frame that ends the object of a big blob.
pub(super) fn index_frame(index: &ObjectIndex, digest: Digest) -> Vec<u8> {
    let ends = index.segments.iter().flat_map(|it| [it.encoded_end, it.decoded_end]);
    let payload = [index.chunks.concat(), ends.flat_map(u64::to_le_bytes).collect()].concat();
    let len = FRAME_HEADER_LEN + payload.len() + TRAILER_LEN;
    let rest = [
        (index.segments.len() as u32).to_le_bytes(),
        [index.chunk_log as u8, letter(index.encoding), 0, 0],
        (len as u32).to_le_bytes(),
        *INDEX_MAGIC,
    ]
    .concat();
    let header = [SKIPPABLE, (len - FRAME_HEADER_LEN) as u32].map(u32::to_le_bytes).concat();
    let checksum = index_checksum(digest, &payload, &rest);
    [&header, &payload, &checksum.as_bytes()[..], &rest].concat()
}
