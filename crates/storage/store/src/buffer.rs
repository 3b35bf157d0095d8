//! A pool of buffers for `PinnedFile` reads.
//!
//! Large buffers are reused, because fresh memory must be zeroed and causes a fault per page. The
//! pool holds at most [`MAX_IDLE_BUFFERS`] idle buffers.

use std::{
    ops::{Deref, DerefMut},
    sync::{Mutex, PoisonError},
};

use bytes::Bytes;

/// The size of a file read: large enough to amortise a thread wake-up, and small enough for a
/// thousand concurrent streams to fit in memory.
pub const READ_CHUNK_BYTES: u64 = 512 << 10;

/// The maximum number of idle buffers (8 MiB in total).
const MAX_IDLE_BUFFERS: usize = 16;

const SIZE_BYTES: usize = READ_CHUNK_BYTES as usize;

/// Smaller reads get their own allocation, so that a few bytes do not retain a large buffer.
const MIN_POOLED_BYTES: usize = SIZE_BYTES / 2;

/// Idle buffers. The most recently returned is reused first, while it is still in the CPU cache.
static IDLE_BUFFERS: Mutex<Vec<Box<[u8]>>> = Mutex::new(Vec::new());

/// A buffer of `len` bytes with unspecified initial content.
pub(crate) struct Buffer {
    memory: Box<[u8]>,
    len: usize,
}

impl Buffer {
    pub(crate) fn take(len: usize) -> Self {
        let is_pooled = (MIN_POOLED_BYTES..=SIZE_BYTES).contains(&len);
        let idle = is_pooled
            .then(|| IDLE_BUFFERS.lock().unwrap_or_else(PoisonError::into_inner).pop())
            .flatten();
        let size = if is_pooled { SIZE_BYTES } else { len };
        Self { memory: idle.unwrap_or_else(|| vec![0; size].into_boxed_slice()), len }
    }

    /// Converts to `Bytes`. The memory is released when the last slice is dropped.
    pub(crate) fn into_bytes(self) -> Bytes {
        Bytes::from_owner(self)
    }
}

impl Drop for Buffer {
    fn drop(&mut self) {
        if self.memory.len() != SIZE_BYTES {
            return;
        }
        let mut idle = IDLE_BUFFERS.lock().unwrap_or_else(PoisonError::into_inner);
        if idle.len() < MAX_IDLE_BUFFERS {
            idle.push(std::mem::take(&mut self.memory));
        }
    }
}

impl AsRef<[u8]> for Buffer {
    fn as_ref(&self) -> &[u8] {
        self
    }
}

impl Deref for Buffer {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        &self.memory[..self.len]
    }
}

impl DerefMut for Buffer {
    fn deref_mut(&mut self) -> &mut [u8] {
        &mut self.memory[..self.len]
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn buffers_have_the_requested_size_and_the_pool_is_bounded() {
        for len in [0, 1, MIN_POOLED_BYTES - 1, MIN_POOLED_BYTES, SIZE_BYTES, SIZE_BYTES + 1] {
            let mut buffer = Buffer::take(len);
            buffer.fill(7);
            assert_eq!(buffer.into_bytes(), vec![7; len]);
        }
        let taken: Vec<_> = (0..2 * MAX_IDLE_BUFFERS).map(|_| Buffer::take(SIZE_BYTES)).collect();
        drop(taken);
        assert!(IDLE_BUFFERS.lock().unwrap().len() <= MAX_IDLE_BUFFERS);
    }

    #[test]
    fn buffer_is_not_reused_while_a_slice_is_alive() {
        let mut buffer = Buffer::take(SIZE_BYTES);
        buffer.fill(1);
        let part = buffer.into_bytes().slice(10..20);
        for _ in 0..2 * MAX_IDLE_BUFFERS {
            Buffer::take(SIZE_BYTES).fill(2);
        }
        assert_eq!(part, [1; 10][..]);
    }
}
