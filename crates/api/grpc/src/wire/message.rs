//! One outgoing gRPC message with its length prefix. A large payload is sent from its own buffer,
//! without a copy.

use bytes::{BufMut as _, Bytes, BytesMut};
use prost::encoding::{WireType, encode_key, encode_varint};

use super::frames::PREFIX_BYTES;

/// Messages up to this size, in bytes, go out in one piece: the copy costs less than a frame of its
/// own.
const COPIED_BYTES: usize = 4 << 10;

/// Enough for the prefix, and for the key and length of one field.
const MAX_HEAD_BYTES: usize = 32;

/// An outgoing message: a head followed by a payload.
#[derive(Clone, Debug)]
pub struct Message {
    pub(super) head: Bytes,
    pub(super) payload: Bytes,
}

impl Message {
    /// Wraps an encoded message. Copies it only if it is small.
    pub fn encoded(message: impl Into<Bytes>) -> Self {
        Self::new(message.into(), |_| {})
    }

    /// Several small encoded messages, to be sent in one piece.
    pub fn series(messages: &[Vec<u8>]) -> Self {
        let mut head = BytesMut::new();
        for message in messages {
            head.put_u8(0);
            head.put_u32(u32::try_from(message.len()).unwrap_or(u32::MAX));
            head.put_slice(message);
        }
        Self { head: head.freeze(), payload: Bytes::new() }
    }

    /// A message with `payload` as its only field, numbered `field`. Copies only a small payload.
    pub fn of_bytes(field: u32, payload: Bytes) -> Self {
        let len = payload.len() as u64;
        Self::new(payload, |head| {
            encode_key(field, WireType::LengthDelimited, head);
            encode_varint(len, head);
        })
    }

    /// The size of the part that is not copied, in bytes.
    pub(crate) fn payload_bytes(&self) -> u64 {
        self.payload.len() as u64
    }

    /// The message that begins with what `write_head` writes and ends with `payload`.
    fn new(payload: Bytes, write_head: impl FnOnce(&mut BytesMut)) -> Self {
        let copied = payload.len() <= COPIED_BYTES;
        let mut head =
            BytesMut::with_capacity(MAX_HEAD_BYTES + if copied { payload.len() } else { 0 });
        head.put_bytes(0, PREFIX_BYTES);
        write_head(&mut head);
        // Fill in the gRPC length prefix. Message limits keep lengths far below 4 GiB.
        let len = head.len() - PREFIX_BYTES + payload.len();
        let len = u32::try_from(len).unwrap_or(u32::MAX);
        head[1..PREFIX_BYTES].copy_from_slice(&len.to_be_bytes());
        if copied {
            head.put_slice(&payload);
        }
        let payload = if copied { Bytes::new() } else { payload };
        Self { head: head.freeze(), payload }
    }
}

#[cfg(test)]
mod tests {
    use bbb_reapi::proto::bytestream;
    use prost::Message as _;

    use super::*;

    #[test]
    fn payloads_are_framed_as_the_library_frames_them() {
        for len in [0, 1, COPIED_BYTES, COPIED_BYTES + 1, 1 << 20] {
            let data = vec![7; len];
            let message = Message::of_bytes(10, data.clone().into());
            let whole = [message.head, message.payload].concat();
            assert_eq!(whole[0], 0);
            assert_eq!(whole[1..5], (whole.len() as u32 - 5).to_be_bytes());
            let decoded = bytestream::ReadResponse::decode(&whole[5..]).unwrap();
            assert_eq!(decoded.data, data);
            let message = Message::encoded(whole[5..].to_vec());
            assert_eq!([message.head, message.payload].concat(), whole);
        }
    }
}
