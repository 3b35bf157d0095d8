//! The framing and encoding of messages between the node and its launcher; `message` defines their
//! content.
//!
//! A frame is a little-endian `u32` length followed by a body in `postcard`'s format. Both ends are
//! the same binary, so the format is unversioned.
//!
//! Encoding allocates. That is safe in a forked init because the launcher has one thread. The child
//! that shares an init's memory until `execve` sends no message.

use std::io;

pub(crate) use bbb_sandbox_api::serde_paths::{path, paths};
use serde::Serialize;
use serde::de::DeserializeOwned;

/// The maximum frame size: 2 MiB for arguments and environment, as in `execve(2)`, and 2 MiB for
/// paths.
pub(crate) const MAX_FRAME_BYTES: usize = 4 << 20;
const LENGTH_BYTES: usize = size_of::<u32>();

/// A frame that is truncated, too long or has an invalid value.
#[derive(Debug, thiserror::Error)]
#[error("malformed frame between node and launcher")]
pub(crate) struct Malformed;

/// Encodes `message` as a whole frame. Fails if the body is longer than [`MAX_FRAME_BYTES`].
pub(crate) fn to_frame(message: &impl Serialize) -> Result<Vec<u8>, Malformed> {
    let mut frame = vec![0; LENGTH_BYTES];
    postcard::to_extend(message, &mut frame).map_err(|_| Malformed)?;
    let length = frame.len() - LENGTH_BYTES;
    if length > MAX_FRAME_BYTES {
        return Err(Malformed);
    }
    frame[..LENGTH_BYTES]
        .copy_from_slice(&u32::try_from(length).map_err(|_| Malformed)?.to_le_bytes());
    Ok(frame)
}

/// Decodes a frame body. Rejects trailing bytes.
pub(crate) fn from_body<T: DeserializeOwned>(body: &[u8]) -> Result<T, Malformed> {
    postcard::from_bytes_exact(body).map_err(|_| Malformed)
}

/// Takes the next whole body off the front of `received`; `None` until there is one.
pub(crate) fn next_body(received: &mut Vec<u8>) -> Result<Option<Vec<u8>>, Malformed> {
    let Some(length) = received.first_chunk::<LENGTH_BYTES>() else { return Ok(None) };
    let length = u32::from_le_bytes(*length) as usize;
    if length > MAX_FRAME_BYTES {
        return Err(Malformed);
    }
    if received.len() < LENGTH_BYTES + length {
        return Ok(None);
    }
    let body = received[LENGTH_BYTES..LENGTH_BYTES + length].to_vec();
    received.drain(..LENGTH_BYTES + length);
    Ok(Some(body))
}

/// Reads one body, blocking; `None` at the end of the stream.
pub(crate) fn read_body(from: &mut impl io::Read) -> io::Result<Option<Vec<u8>>> {
    let mut length = [0; LENGTH_BYTES];
    match from.read_exact(&mut length) {
        Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => return Ok(None),
        read => read?,
    }
    let length = u32::from_le_bytes(length) as usize;
    if length > MAX_FRAME_BYTES {
        return Err(io::Error::new(io::ErrorKind::InvalidData, Malformed));
    }
    let mut body = vec![0; length];
    from.read_exact(&mut body)?;
    Ok(Some(body))
}

#[cfg(test)]
mod tests;
