//! The stored form of events. An object is a series of zstd frames with one `Chunk` in each, so
//! objects are merged by concatenation.
//!
//! A `Chunk` holds consecutive events of one build. Ingestion redacts and encodes them here, and
//! readers decode them.

use std::io::{self, Read as _};

use bbb_rows::spelling::decode_twice_encoded;
use prost::Message as _;
use zstd::stream::read::Decoder;

use crate::{
    filter::{Filter, Filtered, STORED_EVENT},
    proto::{Chunk, Envelope, Request, StoredEvent},
    redact::Redactor,
};

/// The most that a frame is inflated to. Frames as written are several times smaller.
const MAX_CHUNK_BYTES: u64 = 64 << 20;

/// Turns filtered requests into redacted, encoded `StoredEvent`s.
pub(crate) fn redact(requests: Vec<Filtered>, redactor: &mut Redactor) -> Vec<Vec<u8>> {
    // The first pass learns secrets from the options, and the second removes them from all text.
    // One pass would miss a secret that is printed before the event with its option.
    let events = requests.into_iter().map(|Filtered { bytes, shortened, malformed }| {
        let request = Request::decode(&*bytes).ok().filter(|_| !malformed);
        let mut envelope = request.and_then(|request| request.ordered?.envelope);
        if let Some(payload) = envelope.as_mut().and_then(Envelope::payload_mut) {
            redactor.redact_payload(payload);
        }
        StoredEvent { envelope, malformed, shortened }.encode_to_vec()
    });
    let mut events: Vec<_> = events.collect();
    let rewrite = |field: &str, text: &str| redactor.text(field, text);
    for event in &mut events {
        let mut filter = Filter::rewriting(&STORED_EVENT, &rewrite);
        filter.push(event);
        *event = filter.finish().bytes;
    }
    events
}

pub(crate) fn encode(chunk: &Chunk) -> io::Result<Vec<u8>> {
    let mut compressor = zstd::bulk::Compressor::new(zstd::DEFAULT_COMPRESSION_LEVEL)?;
    compressor.include_checksum(true)?;
    compressor.compress(&chunk.encode_to_vec())
}

/// Takes the next chunk from an object. Damage ends the object; its events then count as missing.
pub(crate) fn decode_next(object: &mut &[u8]) -> Option<Chunk> {
    if object.is_empty() {
        return None;
    }
    let mut bytes = Vec::new();
    let frame = Decoder::with_buffer(object).ok()?.single_frame();
    frame.take(MAX_CHUNK_BYTES).read_to_end(&mut bytes).ok()?;
    Chunk::decode(&*bytes).ok()
}

/// Decodes a stored event, and the text in it that Bazel has encoded twice. Bazel encodes console
/// output only once, so that is left as it is.
pub(crate) fn decode_event(bytes: &[u8]) -> Option<StoredEvent> {
    if !bytes.windows(3).any(starts_twice_encoded_character) {
        return StoredEvent::decode(bytes).ok();
    }
    let rewrite = |field: &str, text: &str| match field {
        "stdout" | "stderr" => None,
        _ => decode_twice_encoded(text),
    };
    let mut filter = Filter::rewriting(&STORED_EVENT, &rewrite);
    filter.push(bytes);
    StoredEvent::decode(&*filter.finish().bytes).ok()
}

/// Bazel can take each byte of UTF-8 for a Latin-1 character and encode it again. A leading byte
/// (`c2` to `f4`) then becomes `c3 82` to `c3 b4`, and the continuation byte after it begins with
/// `c2`.
fn starts_twice_encoded_character(bytes: &[u8]) -> bool {
    matches!(bytes, [0xc3, 0x82..=0xb4, 0xc2])
}
