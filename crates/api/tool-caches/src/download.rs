//! Sends a CAS blob as an HTTP response, with support for range and conditional requests (RFC 9110,
//! sections 13 and 14). The response is always an attachment, so that no browser renders uploaded
//! content.

use axum::{body::Body, response::Response};
use bbb_access::Operation;
use bbb_digest::Digest;
use bbb_port::FileSender;
use bbb_store::{Blob, Content, Encoding, PinnedFile, READ_CHUNK_BYTES, ReadOptions};
use bbb_sync::Budget;
use bytes::Bytes;
use futures::{StreamExt as _, TryStreamExt as _, stream};
use http::{HeaderValue, Method, StatusCode, header};

use crate::{
    context::RequestContext,
    error::{Error, Result},
    range::ByteRange,
};

/// A file is read in pieces of this size while memory is short. The port would copy smaller pieces
/// into its write buffer.
const SMALL_PIECE_BYTES: u64 = 36 << 10;

impl RequestContext<'_> {
    /// Answers GET or HEAD with a blob. For HEAD, the caller must know that it exists.
    pub(crate) async fn send(&mut self, digest: Digest) -> Result<Response> {
        let size_bytes = digest.size_bytes();
        let tag = format!("\"{}\"", digest.hex());
        if self.header(header::IF_MATCH).is_some_and(|tags| !matches_tag(tags, digest)) {
            return Err(Error::Precondition);
        }
        let is_get = self.head.method == Method::GET;
        let range = (self.header(header::RANGE))
            .filter(|_| is_get && self.header(header::IF_RANGE).is_none_or(|it| it == tag))
            .map_or(ByteRange::Whole, |range| ByteRange::parse(range, size_bytes));
        let is_not_modified =
            self.header(header::IF_NONE_MATCH).is_some_and(|it| matches_tag(it, digest));
        let response = Response::builder()
            .header(header::ETAG, tag)
            .header(header::ACCEPT_RANGES, HeaderValue::from_static("bytes"));
        let (response, part) = match range {
            _ if is_not_modified => (response.status(StatusCode::NOT_MODIFIED), None),
            ByteRange::Whole => (response, Some(0..size_bytes)),
            ByteRange::Part(part) => {
                let range = format!("bytes {}-{}/{size_bytes}", part.start, part.end - 1);
                let response = response.header(header::CONTENT_RANGE, range);
                (response.status(StatusCode::PARTIAL_CONTENT), Some(part))
            }
            ByteRange::Unsatisfiable => {
                let response = response.status(StatusCode::RANGE_NOT_SATISFIABLE);
                (response.header(header::CONTENT_RANGE, format!("bytes */{size_bytes}")), None)
            }
        };
        let Some(part) = part else { return as_attachment(response, Body::empty()) };
        let length = part.end - part.start;
        let mut body = Body::empty();
        if is_get {
            let part = ReadOptions::part(part.start, Some(length));
            let read_options = if length == size_bytes { ReadOptions::ALL } else { part };
            let blob = self.stores.cas.get(digest, read_options);
            let blob = self.outage.run(Operation::Download, blob).await??;
            body = self.body_of(blob).await?;
            self.counts.read_bytes += length;
        }
        as_attachment(response.header(header::CONTENT_LENGTH, length), body)
    }

    async fn body_of(&mut self, blob: Blob) -> Result<Body> {
        Ok(match blob {
            Blob { encoding: Encoding::Identity, content: Content::Bytes(bytes), .. } => {
                bytes.into()
            }
            Blob { encoding: Encoding::Identity, content: Content::File(file), .. } => {
                let sender = self.head.extensions.get().cloned();
                file_body(file, sender, self.settings.memory.clone())
            }
            blob => {
                let state = (blob.into_stream(), self.outage.clone());
                let pieces = stream::try_unfold(state, async |(mut pieces, outage)| {
                    let piece = outage.run(Operation::Download, pieces.try_next()).await??;
                    Ok::<_, Error>(piece.map(|piece| (piece, (pieces, outage))))
                });
                let mut pieces = pieces.fuse().boxed();
                // Until the status is sent, a fault can become a miss. Afterwards it breaks the
                // connection.
                let first = pieces.try_next().await?;
                Body::from_stream(stream::iter(first.map(Ok)).chain(pieces))
            }
        })
    }
}

/// Completes a response whose body a client has uploaded, so that no browser shows or runs it.
pub(crate) fn as_attachment(response: http::response::Builder, body: Body) -> Result<Response> {
    response
        .header(header::CONTENT_TYPE, HeaderValue::from_static("application/octet-stream"))
        .header(header::CONTENT_DISPOSITION, HeaderValue::from_static("attachment"))
        .body(body)
        .map_err(|error| Error::Unavailable(format!("cannot make the response: {error}")))
}

/// Whether the value of `If-Match` or `If-None-Match` names the blob.
pub(crate) fn matches_tag(tags: &str, digest: Digest) -> bool {
    let hash = digest.hex();
    let mut tags = tags.split(',').map(|tag| tag.trim().trim_start_matches("W/"));
    tags.any(|tag| tag == "*" || tag.trim_matches('"') == hash.as_str())
}

fn file_body(file: PinnedFile, sender: Option<FileSender>, memory: Budget) -> Body {
    Body::from_stream(stream::try_unfold((file, sender, memory), async |mut state| {
        let (file, sender, memory) = &mut state;
        if file.range.is_empty() {
            return Ok::<_, bbb_store::Error>(None);
        }
        let piece = next_piece(file, sender.as_ref(), memory).await?;
        file.range.start += piece.len() as u64;
        Ok(Some((piece, state)))
    }))
}

/// The next piece of the file's range: a placeholder for a zero-copy send if possible, otherwise
/// the bytes.
async fn next_piece(
    file: &PinnedFile,
    sender: Option<&FileSender>,
    memory: &Budget,
) -> bbb_store::Result<Bytes> {
    let first = |bytes: u64| file.range.start..file.range.end.min(file.range.start + bytes);
    if let Some(sender) = sender
        && let Some(cached) = file.cached_file(&first(FileSender::MAX_PART_BYTES))
    {
        return Ok(sender.placeholder(cached, file.range.clone()));
    }
    let reserved =
        memory.try_reserve_spare(READ_CHUNK_BYTES.min(file.range.end - file.range.start));
    let piece_bytes = if reserved.is_some() { READ_CHUNK_BYTES } else { SMALL_PIECE_BYTES };
    Ok(reserved.unwrap_or_default().holding(file.read(first(piece_bytes)).await?))
}

#[cfg(test)]
mod tests {
    use bbb_digest::Function;

    use super::*;

    #[test]
    fn a_condition_names_a_blob_by_its_whole_hash() {
        let digest = Digest::of(Function::Sha256, b"a");
        let matches = |tags: &str| matches_tag(&tags.replace('#', digest.hex().as_str()), digest);
        for tags in ["*", r##""#""##, r##""other", W/"#""##] {
            assert!(matches(tags), "{tags}");
        }
        for tags in ["", r#""*""#, r##""#0""##] {
            assert!(!matches(tags), "{tags}");
        }
    }
}
