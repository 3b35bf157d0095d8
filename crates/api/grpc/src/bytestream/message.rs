//! The wire format of `ByteStream` messages, shared by blobs and logs. Decodes a `WriteRequest`
//! without copying its data.

use bytes::Buf as _;
use prost::{
    DecodeError,
    encoding::{DecodeContext, WireType, decode_key, decode_varint, skip_field},
};
use tonic::Status;

use crate::{
    context::undecodable,
    wire::{Requests, Rope},
};

/// The maximum payload of a `ReadResponse`, well below the clients' 4 MiB message limit.
pub(super) const MAX_DATA_BYTES: usize = 1 << 20;

/// The field number of `data` in `ReadResponse` and `WriteRequest`.
pub(super) const DATA_FIELD: u32 = 10;
// The other fields of `WriteRequest`.
const RESOURCE_NAME_FIELD: u32 = 1;
const WRITE_OFFSET_FIELD: u32 = 2;
const FINISH_WRITE_FIELD: u32 = 3;

/// A `WriteRequest`.
#[derive(Debug, Default)]
pub(super) struct WriteMessage {
    /// Empty if omitted.
    pub(super) resource_name: String,
    pub(super) write_offset: i64,
    pub(super) finish_write: bool,
    pub(super) data: Rope,
}

impl WriteMessage {
    /// Decodes a message. As usual in protobuf, the last occurrence of a field wins.
    pub(super) fn decode(mut rope: Rope) -> Result<Self, DecodeError> {
        let mut message = Self::default();
        while !rope.is_empty() {
            let (number, wire_type) = decode_key(&mut rope)?;
            match (number, wire_type) {
                (RESOURCE_NAME_FIELD, WireType::LengthDelimited) => {
                    let name = take_delimited(&mut rope)?.into_bytes().to_vec();
                    message.resource_name =
                        String::from_utf8(name).map_err(|_| truncation_error())?;
                }
                (WRITE_OFFSET_FIELD, WireType::Varint) => {
                    message.write_offset = decode_varint(&mut rope)?.cast_signed();
                }
                (FINISH_WRITE_FIELD, WireType::Varint) => {
                    message.finish_write = decode_varint(&mut rope)? != 0;
                }
                (DATA_FIELD, WireType::LengthDelimited) => {
                    message.data = take_delimited(&mut rope)?;
                }
                _ => skip_field(wire_type, number, &mut rope, DecodeContext::default())?,
            }
        }
        Ok(message)
    }
}

/// Receives and decodes the next message of a `Write` call.
pub(super) async fn next(requests: &mut Requests) -> Result<Option<WriteMessage>, Status> {
    let message = requests.next_message().await?;
    message.map(WriteMessage::decode).transpose().map_err(undecodable)
}

fn take_delimited(rope: &mut Rope) -> Result<Rope, DecodeError> {
    let len = usize::try_from(decode_varint(rope)?).map_err(|_| truncation_error())?;
    if len <= rope.remaining() { Ok(rope.split_to(len)) } else { Err(truncation_error()) }
}

/// prost's error for truncated input, obtained indirectly because it has no usable constructor.
fn truncation_error() -> DecodeError {
    match decode_varint(&mut &[][..]) {
        Err(error) => error,
        // Unreachable: an empty buffer holds no varint.
        Ok(_) => DecodeError::new_unexpected_type_url("", ""),
    }
}

#[cfg(test)]
mod tests {
    use bbb_reapi::proto::bytestream::WriteRequest;
    use bytes::Bytes;
    use prost::Message as _;

    use super::*;

    fn rope(encoded: &[u8], len: usize) -> Rope {
        let mut rope = Rope::default();
        encoded.chunks(len).for_each(|piece| rope.push(Bytes::copy_from_slice(piece)));
        rope
    }

    #[test]
    fn decodes_like_prost_for_any_fragmentation() {
        let request = WriteRequest {
            resource_name: "uploads/u/blobs/x/3".into(),
            write_offset: 1 << 40,
            finish_write: true,
            data: (0..=255).collect(),
        };
        let encoded = request.encode_to_vec();
        for len in [1, 2, 3, 7, 100, 1000] {
            let message = WriteMessage::decode(rope(&encoded, len)).unwrap();
            assert_eq!(message.resource_name, request.resource_name);
            assert_eq!(message.write_offset, request.write_offset);
            assert!(message.finish_write);
            assert_eq!(message.data.into_bytes(), request.data);
        }
        for end in 1..encoded.len() {
            let whole = WriteMessage::decode(rope(&encoded[..end], 7));
            let library = WriteRequest::decode(&encoded[..end]);
            assert_eq!(whole.is_ok(), library.is_ok(), "cut at {end}");
        }
    }
}
