//! Writes `Digest` messages without the string that prost needs for each hash. `FindMissingBlobs`
//! and `BatchReadBlobs` return hundreds or thousands in one reply.

use bbb_digest::Digest;
use prost::encoding::{WireType, encoded_len_varint};

/// The length of a digest as a message, in bytes.
pub fn digest_len(digest: &Digest) -> usize {
    let hash_len = digest.hash().len() * 2;
    let size_len = match digest.size_bytes() {
        0 => 0,
        size => 1 + encoded_len_varint(size),
    };
    1 + encoded_len_varint(hash_len as u64) + hash_len + size_len
}

/// Writes a digest as the message field `field`.
pub fn digest_field(field: u32, digest: &Digest, buffer: &mut Vec<u8>) {
    let key = |field: u32, wire_type: WireType| u64::from(field) << 3 | wire_type as u64;
    let hex = digest.hex();
    push_varint(key(field, WireType::LengthDelimited), buffer);
    push_varint(digest_len(digest) as u64, buffer);
    // Field 1 is `hash`. Field 2 is `size_bytes`, which protobuf omits if it is 0.
    push_varint(key(1, WireType::LengthDelimited), buffer);
    push_varint(hex.as_bytes().len() as u64, buffer);
    buffer.extend_from_slice(hex.as_bytes());
    if digest.size_bytes() > 0 {
        push_varint(key(2, WireType::Varint), buffer);
        push_varint(digest.size_bytes(), buffer);
    }
}

/// Like `encode_varint`, which is not inlined here: its calls were 4 % of a `FindMissingBlobs` of
/// absent blobs.
#[inline]
fn push_varint(mut value: u64, buffer: &mut Vec<u8>) {
    while value >= 0x80 {
        buffer.push(value as u8 | 0x80);
        value >>= 7;
    }
    buffer.push(value as u8);
}

#[cfg(test)]
mod tests {
    use bbb_digest::Function;
    use bbb_reapi::{ToProto as _, proto::reapi};
    use prost::Message as _;

    use super::*;

    #[test]
    fn digests_are_written_as_the_library_writes_them() {
        for digest in [Digest::empty(Function::Sha1), Digest::of(Function::Sha512, &[1; 300])] {
            let mut written = Vec::new();
            digest_field(2, &digest, &mut written);
            let missing_blob_digests = vec![digest.to_proto()];
            let expected = reapi::FindMissingBlobsResponse { missing_blob_digests }.encode_to_vec();
            assert_eq!(written, expected);
        }
    }
}
