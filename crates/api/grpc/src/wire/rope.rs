//! A byte sequence made of received buffers, so that requests can be parsed without copying.

use std::collections::VecDeque;

use bytes::{Buf, BufMut as _, Bytes, BytesMut};

/// A byte sequence stored as the buffers in which it was received.
#[derive(Clone, Debug, Default)]
pub struct Rope {
    pieces: VecDeque<Bytes>,
    len: usize,
}

impl Rope {
    /// The total length in bytes.
    pub fn len(&self) -> usize {
        self.len
    }

    /// Whether the rope has no bytes.
    pub fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// Puts a piece at the end.
    pub fn push(&mut self, piece: Bytes) {
        if !piece.is_empty() {
            self.len += piece.len();
            self.pieces.push_back(piece);
        }
    }

    /// Puts the pieces of `other` at the end.
    pub(crate) fn append(&mut self, mut other: Self) {
        self.len += other.len;
        self.pieces.append(&mut other.pieces);
    }

    /// Removes and returns up to `len` leading bytes, without copying.
    pub fn split_to(&mut self, len: usize) -> Self {
        let mut head = Self::default();
        while head.len < len {
            let Some(mut piece) = self.pieces.pop_front() else { break };
            let missing_bytes = len - head.len;
            if piece.len() > missing_bytes {
                let rest = piece.split_off(missing_bytes);
                self.pieces.push_front(rest);
            }
            self.len -= piece.len();
            head.push(piece);
        }
        head
    }

    /// Converts to one buffer. Copies only if there are several pieces.
    pub fn into_bytes(mut self) -> Bytes {
        if self.pieces.len() <= 1 {
            return self.pieces.pop_front().unwrap_or_default();
        }
        let mut whole = BytesMut::with_capacity(self.len);
        self.pieces.iter().for_each(|piece| whole.put_slice(piece));
        whole.freeze()
    }

    /// The pieces in order. Those below `small` bytes are merged with their neighbours, to reduce
    /// the consumer's per-piece overhead.
    pub fn into_pieces(self, small: usize) -> impl Iterator<Item = Bytes> {
        let mut pieces: Vec<Self> = Vec::new();
        for piece in self.pieces {
            match pieces.last_mut() {
                Some(last) if last.len < small || piece.len() < small => last.push(piece),
                _ => pieces.push(piece.into()),
            }
        }
        pieces.into_iter().map(Self::into_bytes)
    }
}

impl From<Bytes> for Rope {
    fn from(piece: Bytes) -> Self {
        let mut rope = Self::default();
        rope.push(piece);
        rope
    }
}

impl Buf for Rope {
    fn remaining(&self) -> usize {
        self.len
    }

    fn chunk(&self) -> &[u8] {
        self.pieces.front().map(Bytes::as_ref).unwrap_or_default()
    }

    fn advance(&mut self, mut count: usize) {
        while let Some(piece) = self.pieces.front_mut().filter(|_| count > 0) {
            let taken = count.min(piece.len());
            piece.advance(taken);
            self.len -= taken;
            count -= taken;
            if piece.is_empty() {
                self.pieces.pop_front();
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn splits_anywhere() {
        for cut in 0..=9 {
            let mut rope = Rope::default();
            for piece in ["abc", "", "defg", "hi"] {
                rope.push(Bytes::from_static(piece.as_bytes()));
            }
            let head = rope.split_to(cut);
            assert_eq!((head.len(), rope.len()), (cut, 9 - cut));
            assert_eq!(head.into_bytes(), &b"abcdefghi"[..cut]);
            assert_eq!(rope.into_bytes(), &b"abcdefghi"[cut..]);
        }
    }

    #[test]
    fn split_past_the_end_returns_everything() {
        let mut rope = Rope::from(Bytes::from_static(b"ab"));
        assert_eq!(rope.split_to(10).into_bytes(), "ab");
        assert!(rope.is_empty());
    }
}
