//! Checks of the parsers against arbitrary input, for the fuzz target `object` and for property
//! tests.

use std::sync::Arc;

use bbb_digest::{Digest, Function};
use bbb_store::{Encoding, zstd};
use bytes::Bytes;
use object_store::path::Path;

use super::{
    decompress::{DecoderOutput, ObjectDecoder},
    fetch::FetchedRange,
    object::{ObjectIndex, SMALL_BYTES, chunk_hash, decode_result, parse_head},
    read::check_small,
};

/// Checks that arbitrary bytes either decode to exactly `blob` or are rejected.
pub fn any_object(blob: &[u8], object: &[u8]) {
    let digest = Digest::of(Function::Sha256, blob);
    let object = Bytes::copy_from_slice(object);
    for wants_frames in [true, false] {
        match check_small(digest, &object, wants_frames) {
            Ok((Encoding::Identity, bytes)) => assert_eq!(bytes, blob),
            Ok((Encoding::Zstd, frames)) => {
                assert!(wants_frames && parse_head(&object) == Ok(Encoding::Zstd));
                assert_eq!(zstd::decode_bytes(&frames, blob.len()).ok().as_deref(), Some(blob));
            }
            Err(_) => {}
        }
    }
    let _ = ObjectIndex::parse(digest, &object, object.len() as u64);
    let _ = decode_result(&Path::from("v1/00/ac/!/sha256/00-0"), &object);
}

/// Checks that any well-formed index and any body yield verified chunks in order, or a damage
/// error.
pub fn any_index(size_bytes: u64, index: &[u8], body: &[u8], piece_len: usize) {
    let size_bytes = SMALL_BYTES + size_bytes % SMALL_BYTES;
    // The first 8 bytes stand for the trailer's segment count, chunk size, encoding and zeros.
    let Some((rest, payload)) = index.split_at_checked(8) else { return };
    let Some(index) = ObjectIndex::from_payload(size_bytes, payload, rest) else { return };
    let index = Arc::new(index);
    let digest = Digest::of(Function::Sha256, body);
    for output_encoding in [Encoding::Identity, index.encoding] {
        let Ok(mut decoder) =
            ObjectDecoder::new(digest, Arc::clone(&index), 0, size_bytes, output_encoding)
        else {
            return;
        };
        for piece in body.chunks(piece_len.max(1)) {
            decoder.feed(FetchedRange { bytes: Bytes::copy_from_slice(piece), _memory: None });
        }
        decoder.end_input();
        let mut decoded_bytes = 0;
        // A damage error ends the loop.
        while let Ok(pulled) = decoder.pull() {
            match pulled {
                DecoderOutput::Piece(piece) if output_encoding == Encoding::Identity => {
                    let chunk_number = (decoded_bytes / index.chunk_bytes()) as usize;
                    assert_eq!(index.chunks.get(chunk_number), Some(&chunk_hash(&piece)));
                    decoded_bytes += piece.len() as u64;
                }
                DecoderOutput::Piece(_) => {}
                DecoderOutput::NeedsInput => panic!("the decoder wants input after the end"),
                DecoderOutput::End => break,
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::{object::head, samples::blob_object};

    proptest! {
        #[test]
        fn corrupted_objects_never_yield_wrong_bytes(
            blob in prop::collection::vec(0_u8..4, 1..5000),
            compress: bool,
            at: prop::sample::Index,
            flip in 1_u8..,
        ) {
            let digest = Digest::of(Function::Sha256, &blob);
            let mut object = blob_object(digest, &blob, compress.then_some(usize::MAX)).unwrap();
            prop_assert!(check_small(digest, &object.clone().into(), false).is_ok());
            any_object(&blob, &object);
            let at = at.index(object.len());
            object[at] ^= flip;
            any_object(&blob, &object);
            any_object(&blob, &object[..at]);
        }

        #[test]
        fn handles_arbitrary_bytes(blob: Vec<u8>, mut bytes: Vec<u8>, size: u64, piece_len in 1_usize..5000) {
            any_object(&blob, &bytes);
            bytes.splice(0..0, head(Encoding::Zstd));
            any_object(&blob, &bytes);
            for letter in *b"iz" {
                let index = [&[1, 0, 0, 0, 20, letter, 0, 0], &bytes[..]].concat();
                any_index(size, &index, &blob, piece_len);
            }
        }
    }
}
