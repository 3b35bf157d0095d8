//! Guards against protobuf decoding bombs: counts the parts (repeated elements and nested messages)
//! of an encoded message, and rejects a message with too many.
//!
//! prost cannot limit what it allocates, so this walks the fields with prost's own primitives,
//! without decoding them.
//!
//! An empty part takes 2 bytes on the wire and up to 200 once decoded, so a small message could
//! allocate 100 times its size. This crate's decoders and the gRPC services therefore check the
//! count first.

use prost::encoding::{DecodeContext, WireType, decode_key, decode_varint, skip_field};

use crate::Invalid;

/// The maximum number of parts in a stored message. Allows a `Directory` of a million files.
const MAX_STORED_PARTS: usize = 1 << 20;

/// The maximum number of parts in an RPC request. 4 MiB holds about 60,000 digests.
const MAX_REQUEST_PARTS: usize = 100_000;

/// The same for a request with a result. The largest one holds about 200,000 files.
const MAX_RESULT_PARTS: usize = 250_000;

/// The number of parts allowed regardless of message size. Some empty parts, such as arguments, are
/// valid.
const BASE_ALLOWANCE: usize = 10_000;

/// Each further part requires this many message bytes: the size of a symlink with a one-character
/// name and target.
const MIN_PART_BYTES: usize = 8;

/// The field numbers to count in a message, each with the shape of its content.
#[derive(Debug)]
pub struct Shape(&'static [(u32, &'static Shape)]);

/// A part within which nothing is counted.
const LEAF: &Shape = &Shape(&[]);
/// `Platform` or `NodeProperties`: both list their properties in field 1.
const PROPERTIES: &Shape = &Shape(&[(1, LEAF)]);
const SYMLINK: &Shape = &Shape(&[(4, PROPERTIES)]);
const FILE: &Shape = &Shape(&[(6, PROPERTIES)]);

/// `Directory`.
pub const DIRECTORY: &Shape = &Shape(&[(1, FILE), (2, LEAF), (3, SYMLINK), (5, PROPERTIES)]);

/// `Tree`.
pub const TREE: &Shape = &Shape(&[(1, DIRECTORY), (2, DIRECTORY)]);

/// `Command`. Field 5 is the platform.
pub const COMMAND: &Shape =
    &Shape(&[(1, LEAF), (2, LEAF), (3, LEAF), (4, LEAF), (5, PROPERTIES), (7, LEAF), (8, LEAF)]);

/// `Action`. Field 10 is the platform.
pub const ACTION: &Shape = &Shape(&[(10, PROPERTIES)]);

/// `GetActionResultRequest`.
pub const GET_ACTION_RESULT: &Shape = &Shape(&[(5, LEAF)]);

/// `UpdateActionResultRequest`.
pub const UPDATE_ACTION_RESULT: &Shape = &Shape(&[(3, ACTION_RESULT)]);

/// An `ActionResult`.
pub const ACTION_RESULT: &Shape = &Shape(&[
    (2, &Shape(&[(7, PROPERTIES)])),
    (3, LEAF),
    (9, METADATA),
    (10, SYMLINK),
    (11, SYMLINK),
    (12, SYMLINK),
]);

/// `ExecutedActionMetadata`. Field 11 is `auxiliary_metadata`.
const METADATA: &Shape = &Shape(&[(11, LEAF)]);

/// `BatchUpdateBlobsRequest` and `BatchReadBlobsRequest`.
pub const BATCH: &Shape = &Shape(&[(2, LEAF)]);

/// `SpliceBlobRequest` and `RegisterChunkMappingRequest`.
pub const SPLICE: &Shape = &Shape(&[(3, LEAF)]);

/// Checks the part count of a stored message.
///
/// # Errors
/// If there are too many parts. The error names the field `message`.
pub fn check_stored(shape: &Shape, message: &[u8]) -> Result<(), Invalid> {
    check(shape, message, MAX_STORED_PARTS)
}

/// Checks the part count of an RPC request.
///
/// # Errors
/// If there are too many parts. The error names the field `message`.
pub fn check_request(shape: &Shape, message: &[u8]) -> Result<(), Invalid> {
    check(shape, message, MAX_REQUEST_PARTS)
}

/// Like [`check_request`], for a message that is or holds an `ActionResult`.
///
/// # Errors
/// If there are too many parts. The error names the field `message`.
pub fn check_result(shape: &Shape, message: &[u8]) -> Result<(), Invalid> {
    check(shape, message, MAX_RESULT_PARTS)
}

fn check(shape: &Shape, message: &[u8], limit: usize) -> Result<(), Invalid> {
    let limit = limit.min(BASE_ALLOWANCE + message.len() / MIN_PART_BYTES);
    let mut remaining = limit;
    match count(shape, message, &mut remaining) {
        Err(CountError::TooMany) => {
            Err(Invalid::new("message", format!("has more than {limit} parts, many of them empty")))
        }
        Ok(()) | Err(CountError::Malformed) => Ok(()),
    }
}

enum CountError {
    TooMany,
    /// The decoder will stop at the same position and report the error.
    Malformed,
}

fn count(shape: &Shape, mut rest: &[u8], remaining: &mut usize) -> Result<(), CountError> {
    while !rest.is_empty() {
        let (number, wire_type) = decode_key(&mut rest).map_err(|_| CountError::Malformed)?;
        let nested = shape.0.iter().find(|(field, _)| *field == number);
        let Some((_, nested)) = nested.filter(|_| wire_type == WireType::LengthDelimited) else {
            skip_field(wire_type, number, &mut rest, DecodeContext::default())
                .map_err(|_| CountError::Malformed)?;
            continue;
        };
        let len = decode_varint(&mut rest).ok().and_then(|len| usize::try_from(len).ok());
        let (part, after) =
            len.and_then(|len| rest.split_at_checked(len)).ok_or(CountError::Malformed)?;
        rest = after;
        *remaining = remaining.checked_sub(1).ok_or(CountError::TooMany)?;
        count(nested, part, remaining)?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use bbb_digest::{Digest, Function};
    use prost::Message as _;

    use super::*;
    use crate::{
        Directory, ToProto as _, Tree,
        proto::reapi::{self, ActionResult, UpdateActionResultRequest},
    };

    /// Encodes `field` `count` times, with wire type 2 (length-delimited) and length 0.
    fn empty_parts(field: u8, count: usize) -> Vec<u8> {
        [field << 3 | 2, 0].repeat(count)
    }

    #[test]
    fn a_million_empty_parts_are_refused_before_they_are_decoded() {
        let files = empty_parts(1, 1 << 20);
        let refused = Directory::decode(Function::Sha256, &files).unwrap_err();
        assert_eq!(refused.field, "message");
        let children = empty_parts(2, 1 << 20);
        assert_eq!(Tree::decode(Function::Sha256, &children).unwrap_err().field, "message");
        // Nested parts count too.
        let nested = |field: u8, inner: Vec<u8>| {
            let mut outer = vec![field << 3 | 2];
            prost::encoding::encode_varint(inner.len() as u64, &mut outer);
            outer.extend(inner);
            outer
        };
        let properties = nested(1, nested(6, empty_parts(1, 1 << 20)));
        assert!(check_stored(DIRECTORY, &properties).is_err());
        assert!(check_stored(TREE, &nested(2, properties)).is_err());
        let files = nested(3, empty_parts(2, 1 << 20));
        assert!(check_request(UPDATE_ACTION_RESULT, &files).is_err());
    }

    #[test]
    fn accepts_large_valid_messages() {
        let digest = Some(Digest::of(Function::Sha1, b"").to_proto());
        let file = |name| reapi::FileNode { name, digest: digest.clone(), ..Default::default() };
        let link = |name| reapi::SymlinkNode { name, target: "t".into(), ..Default::default() };
        let directory = reapi::Directory {
            files: (0..50_000).map(|number: u32| file(number.to_string())).collect(),
            symlinks: (50_000..100_000).map(|number: u32| link(number.to_string())).collect(),
            ..Default::default()
        };
        assert!(Directory::decode(Function::Sha1, &directory.encode_to_vec()).is_ok());
        let command = reapi::Command { arguments: vec![String::new(); 1000], ..Default::default() };
        assert_eq!(check_stored(COMMAND, &command.encode_to_vec()), Ok(()));
        let output_files =
            vec![reapi::OutputFile { path: "p".into(), digest, ..Default::default() }; 50_000];
        let action_result = Some(ActionResult { output_files, ..Default::default() });
        let request = UpdateActionResultRequest { action_result, ..Default::default() };
        assert_eq!(check_request(UPDATE_ACTION_RESULT, &request.encode_to_vec()), Ok(()));
    }

    #[test]
    fn leaves_malformed_messages_to_the_decoder() {
        for bytes in
            [&b"\x0a"[..], b"\x0a\x05ab", b"\xff\xff\xff", b"\x0a\x02\x0a\x7f", b"\x0b\x0b\x0c"]
        {
            assert_eq!(check_stored(TREE, bytes), Ok(()));
        }
    }
}
