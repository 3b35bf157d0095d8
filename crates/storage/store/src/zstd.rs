//! zstd compression and decompression (RFC 8878) in bounded memory, for the stores and gRPC
//! services.

use std::{cell::RefCell, io};

use bytes::{Buf as _, Bytes};
use futures::{StreamExt as _, stream, stream::BoxStream};
use zstd::{
    bulk::{Compressor, Decompressor},
    stream::raw::{DParameter, Decoder, Encoder, InBuffer, Operation, OutBuffer},
};

/// The compression level: the fastest that still achieves most of the size reduction.
pub const LEVEL: i32 = 1;

/// The base-2 logarithm of the largest accepted window (32 MiB). It bounds the memory that a frame
/// can demand. Encoders exceed it only at their highest levels.
const MAX_WINDOW_LOG: u32 = 25;

/// The maximum input and output per step, which takes well under a millisecond.
const PIECE_BYTES: usize = 128 << 10;

thread_local! {
    // A new context asks the processor for its features. In a virtual machine that takes longer
    // than the work on a small blob.
    static COMPRESSOR: RefCell<Compressor<'static>> = RefCell::default();
    static DECOMPRESSOR: RefCell<Decompressor<'static>> = RefCell::default();
}

/// A byte stream with the caller's error type.
pub type ByteStream<E> = BoxStream<'static, Result<Bytes, E>>;

/// Decodes a stream of zstd frames. Invalid or truncated input yields an error converted by
/// `map_error`.
pub fn decode<E: Send + 'static>(
    input: ByteStream<E>,
    map_error: fn(io::Error) -> E,
) -> ByteStream<E> {
    transcode(input, decoder(), map_error)
}

/// A decoder that refuses frames whose window is too large.
pub fn decoder() -> io::Result<Decoder<'static>> {
    let mut decoder = Decoder::new()?;
    decoder.set_parameter(DParameter::WindowLogMax(MAX_WINDOW_LOG))?;
    Ok(decoder)
}

/// Encodes a stream as one zstd frame.
pub fn encode<E: Send + 'static>(
    input: ByteStream<E>,
    map_error: fn(io::Error) -> E,
) -> ByteStream<E> {
    transcode(input, Encoder::new(LEVEL), map_error)
}

/// Encodes a buffer as one zstd frame.
///
/// # Errors
/// If zstd cannot allocate memory.
pub fn encode_bytes(data: &[u8]) -> io::Result<Bytes> {
    COMPRESSOR.with_borrow_mut(|compressor| {
        compressor.set_compression_level(LEVEL)?;
        compressor.compress(data).map(Bytes::from)
    })
}

/// Decodes a buffer to exactly `size_bytes` bytes.
///
/// # Errors
/// If the data is not valid zstd or decodes to another size.
pub fn decode_bytes(data: &[u8], size_bytes: usize) -> io::Result<Bytes> {
    let mut decoded = vec![0; size_bytes];
    let count = DECOMPRESSOR
        .with_borrow_mut(|decompressor| decompressor.decompress_to_buffer(data, &mut decoded))?;
    if count == size_bytes {
        Ok(decoded.into())
    } else {
        Err(io::Error::new(io::ErrorKind::InvalidData, "decodes to fewer bytes"))
    }
}

/// The state of a streaming encoder or decoder.
struct Transcoder<O, E> {
    input: ByteStream<E>,
    /// The unconsumed part of the last input chunk.
    rest: Bytes,
    operation: O,
    /// Whether the operation is at a frame boundary, where the stream may end.
    between_frames: bool,
    /// Whether the last output chunk was full, so that zstd may have more buffered.
    has_pending_output: bool,
    input_ended: bool,
}

fn transcode<O, E>(
    input: ByteStream<E>,
    new: io::Result<O>,
    map_error: fn(io::Error) -> E,
) -> ByteStream<E>
where
    O: Operation + Send + 'static,
    E: Send + 'static,
{
    let operation = match new {
        Ok(operation) => operation,
        Err(error) => return stream::once(async move { Err(map_error(error)) }).boxed(),
    };
    let transcoder = Transcoder {
        input,
        rest: Bytes::new(),
        operation,
        between_frames: true,
        has_pending_output: false,
        input_ended: false,
    };
    stream::try_unfold(Some(transcoder), move |transcoder| async move {
        let Some(mut transcoder) = transcoder else { return Ok(None) };
        loop {
            if transcoder.rest.is_empty() && !transcoder.input_ended {
                match transcoder.input.next().await.transpose()? {
                    Some(bytes) => transcoder.rest = bytes,
                    None => transcoder.input_ended = true,
                }
            }
            let (piece, ended) = transcoder.step().map_err(map_error)?;
            match (piece.is_empty(), ended) {
                (false, false) => return Ok(Some((piece, Some(transcoder)))),
                (false, true) => return Ok(Some((piece, None))),
                (true, true) => return Ok(None),
                (true, false) => {}
            }
        }
    })
    .boxed()
}

impl<O: Operation, E> Transcoder<O, E> {
    /// Runs one step. Returns the output and whether the stream is finished.
    fn step(&mut self) -> io::Result<(Bytes, bool)> {
        let mut piece = Vec::with_capacity(PIECE_BYTES);
        let mut out = OutBuffer::around(&mut piece);
        let mut input = InBuffer::around(&self.rest[..self.rest.len().min(PIECE_BYTES)]);
        if !input.src.is_empty() || self.has_pending_output {
            // `run` returns 0 at the end of a frame.
            self.between_frames = self.operation.run(&mut input, &mut out)? == 0;
        }
        let taken = input.pos();
        self.rest.advance(taken);
        self.has_pending_output = out.pos() == PIECE_BYTES && !self.between_frames;
        let at_end = self.input_ended && self.rest.is_empty() && !self.has_pending_output;
        let ended = at_end && self.operation.finish(&mut out, self.between_frames)? == 0;
        Ok((piece.into(), ended))
    }
}

#[cfg(test)]
mod tests {
    use futures::TryStreamExt as _;

    use super::*;

    fn stream_of(pieces: Vec<Bytes>) -> ByteStream<io::Error> {
        stream::iter(pieces.into_iter().map(Ok)).boxed()
    }

    fn cut(data: &[u8], len: usize) -> Vec<Bytes> {
        data.chunks(len).map(Bytes::copy_from_slice).collect()
    }

    async fn all(stream: ByteStream<io::Error>) -> io::Result<Vec<u8>> {
        stream
            .try_fold(Vec::new(), |all, piece| async move { Ok([all, piece.to_vec()].concat()) })
            .await
    }

    fn samples() -> Vec<Vec<u8>> {
        let noise = |len: usize| {
            (0..len).map(|i| (i.wrapping_mul(i).wrapping_mul(2_654_435_761) >> 13) as u8).collect()
        };
        vec![
            vec![],
            vec![1],
            noise(PIECE_BYTES),
            noise(PIECE_BYTES + 1),
            vec![0; 3 << 20],
            noise(1 << 20),
        ]
    }

    #[tokio::test]
    async fn round_trips_with_any_chunking() {
        for data in samples() {
            let encoded = all(encode(stream_of(cut(&data, 50_000)), |error| error)).await.unwrap();
            assert_eq!(decode_bytes(&encoded, data.len()).unwrap(), data);
            for len in [1000, 1 << 20] {
                let decoded = all(decode(stream_of(cut(&encoded, len)), |error| error)).await;
                assert!(decoded.unwrap() == data, "{} bytes cut at {len}", data.len());
            }
        }
    }

    #[tokio::test]
    async fn decodes_concatenated_frames() {
        let frames = [encode_bytes(b"one").unwrap(), encode_bytes(b"two").unwrap()].concat();
        assert_eq!(
            all(decode(stream_of(cut(&frames, 5)), |error| error)).await.unwrap(),
            b"onetwo"
        );
    }

    #[tokio::test]
    async fn rejects_invalid_and_truncated_input() {
        let whole = encode_bytes(&[7; 10_000]).unwrap();
        for data in [&whole[..whole.len() - 1], b"no zstd at all", &whole[4..]] {
            assert!(all(decode(stream_of(cut(data, 100)), |error| error)).await.is_err());
            assert!(decode_bytes(data, 10_000).is_err());
        }
        assert!(decode_bytes(&whole, 9_999).is_err());
        assert!(decode_bytes(&whole, 10_001).is_err());
    }
}
