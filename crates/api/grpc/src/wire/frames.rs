//! Splits a request body into length-prefixed gRPC messages without copying. Used by `call`.

use bytes::{Buf as _, Bytes};

use super::Rope;

/// Bytes before each message: whether it is compressed, and its length.
pub(super) const PREFIX_BYTES: usize = 5;

/// Cuts the body of a request into messages.
#[derive(Debug)]
pub struct Frames {
    rope: Rope,
    /// The length of the next message, once its prefix has arrived. An error is permanent, because
    /// the position of the following prefix is unknown.
    awaited: Result<Option<usize>, FrameError>,
    max_message_bytes: usize,
    accepts_compressed: bool,
    was_compressed: bool,
}

/// Why a body cannot be cut into messages.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum FrameError {
    /// A message is compressed by gRPC.
    #[error("compressed messages need grpc-encoding: gzip; no other encoding is supported")]
    Compressed,
    /// The first byte of a prefix is neither 0 nor 1.
    #[error("message has the invalid gRPC compression flag {0}")]
    Flag(u8),
    /// A message exceeds the size limit.
    #[error("message has {len} bytes, more than the fixed limit of {max} bytes for this call")]
    TooLong {
        /// Its length in bytes.
        len: usize,
        /// The limit in bytes.
        max: usize,
    },
    /// The body ends within a message.
    #[error("request ends within a message")]
    Interrupted,
}

impl Frames {
    /// Creates a parser for messages of up to `max_message_bytes`.
    pub fn new(max_message_bytes: usize) -> Self {
        Self {
            rope: Rope::default(),
            awaited: Ok(None),
            max_message_bytes,
            accepts_compressed: false,
            was_compressed: false,
        }
    }

    /// Also accepts compressed messages, and returns them as they are.
    pub(super) fn accepting_compressed(self) -> Self {
        Self { accepts_compressed: true, ..self }
    }

    /// Whether the last prefix had the compressed flag.
    pub(super) fn was_compressed(&self) -> bool {
        self.was_compressed
    }

    /// Appends received bytes.
    pub fn push(&mut self, piece: Bytes) {
        self.rope.push(piece);
    }

    /// The length of the next message, if its prefix has arrived.
    ///
    /// # Errors
    /// If the prefix is rejected. All later calls return the same error.
    pub fn next_message_len(&mut self) -> Result<Option<usize>, FrameError> {
        if self.awaited == Ok(None) && self.rope.len() >= PREFIX_BYTES {
            let flag = self.rope.get_u8();
            // A u32 fits into a usize on every machine that this is built for.
            let len = self.rope.get_u32() as usize;
            self.was_compressed = flag == 1;
            self.awaited = match flag {
                1 if !self.accepts_compressed => Err(FrameError::Compressed),
                0 | 1 if len > self.max_message_bytes => {
                    Err(FrameError::TooLong { len, max: self.max_message_bytes })
                }
                0 | 1 => Ok(Some(len)),
                flag => Err(FrameError::Flag(flag)),
            };
        }
        self.awaited
    }

    /// Whether the rest of the next message has arrived.
    pub(super) fn has_message(&self) -> bool {
        matches!(self.awaited, Ok(Some(len)) if self.rope.len() >= len)
    }

    /// The bytes that have arrived of an incomplete message.
    pub(super) fn partial(&self) -> &Rope {
        &self.rope
    }

    /// Drops the bytes of [`Frames::partial`]. The caller has spooled them, and
    /// [`Frames::next_message`] will return only the rest of that message.
    pub(super) fn drop_partial(&mut self) {
        debug_assert!(!self.has_message());
        if let Ok(Some(len)) = &mut self.awaited {
            *len -= std::mem::take(&mut self.rope).len();
        }
    }

    /// The next message, if it is complete.
    ///
    /// # Errors
    /// As [`Frames::next_message_len`].
    pub fn next_message(&mut self) -> Result<Option<Rope>, FrameError> {
        match self.next_message_len()? {
            Some(len) if self.rope.len() >= len => {
                self.awaited = Ok(None);
                Ok(Some(self.rope.split_to(len)))
            }
            _ => Ok(None),
        }
    }

    /// Checks that the body may end here.
    ///
    /// # Errors
    /// If a message is incomplete or was rejected.
    pub fn check_end(&self) -> Result<(), FrameError> {
        if self.awaited?.is_none() && self.rope.is_empty() {
            Ok(())
        } else {
            Err(FrameError::Interrupted)
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn cut(body: &[u8], len: usize) -> Result<Vec<Bytes>, FrameError> {
        let mut frames = Frames::new(100);
        let mut messages = Vec::new();
        for piece in body.chunks(len) {
            frames.push(Bytes::copy_from_slice(piece));
            while let Some(message) = frames.next_message()? {
                messages.push(message.into_bytes());
            }
        }
        frames.check_end().map(|()| messages)
    }

    #[test]
    fn messages_do_not_depend_on_how_the_body_is_cut() {
        let body = b"\0\0\0\0\x03abc\0\0\0\0\0\0\0\0\0\x02de";
        for len in 1..body.len() {
            assert_eq!(cut(body, len).unwrap(), ["abc", "", "de"], "{len}");
        }
    }

    proptest! {
        #[test]
        fn any_body_is_cut_alike_or_refused(body: Vec<u8>, len in 1usize..9) {
            prop_assert_eq!(cut(&body, len), cut(&body, body.len().max(1)));
        }
    }

    #[test]
    fn a_prefix_error_is_permanent() {
        let mut frames = Frames::new(100);
        for piece in [b"\x07\0\0\0\0", b"\0\0\0\0\0"] {
            frames.push(Bytes::from_static(piece));
            assert_eq!(frames.next_message().unwrap_err(), FrameError::Flag(7));
        }
        assert_eq!(frames.check_end(), Err(FrameError::Flag(7)));
    }

    #[test]
    fn reports_each_kind_of_framing_error() {
        assert_eq!(cut(b"\x01\0\0\0\0", 2), Err(FrameError::Compressed));
        assert_eq!(cut(b"\x07\0\0\0\0", 2), Err(FrameError::Flag(7)));
        assert_eq!(cut(b"\0\0\0\0\x65", 2), Err(FrameError::TooLong { len: 101, max: 100 }));
        assert_eq!(cut(b"\0\0\0\0\x03ab", 9), Err(FrameError::Interrupted));
        assert_eq!(cut(b"\0\0", 9), Err(FrameError::Interrupted));
    }
}
