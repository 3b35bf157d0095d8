//! Decodes a download that came with `Content-Encoding: gzip` although that was not asked for. A
//! bucket does that for an object which was stored so.

use std::{io::Read as _, sync::Arc};

use bbb_disk::{Disk, ScratchBlob, ScratchWriter};
use flate2::read::MultiGzDecoder;
use url::Url;

use super::{DownloadRequest, too_large};
use crate::{Integrity, failure::FetchStatus, retry::AttemptError};

const PIECE_BYTES: u64 = 1 << 20;

/// Returns the bytes that the client expects. Its checksum decides if it has sent one. Otherwise
/// the rule is Bazel's: a file whose name says that it is compressed stays so.
pub(super) async fn decode_if_expected(
    received: ScratchBlob,
    location: &Url,
    disk: &Arc<Disk>,
    request: &DownloadRequest<'_>,
) -> Result<ScratchBlob, AttemptError> {
    let is_named_gzip = |url: &Url| url.path().ends_with(".gz") || url.path().ends_with(".tgz");
    let stays_encoded = match request.integrity {
        Some(integrity) => integrity.check(&received.checksum()).is_ok(),
        None => is_named_gzip(request.url) || is_named_gzip(location),
    };
    if stays_encoded {
        return Ok(received);
    }
    let checksum = request.integrity.map(Integrity::function);
    let mut decoded = ScratchWriter::begin(disk, request.function, checksum).await?;
    let mut decoder = MultiGzDecoder::new(received.open().map_err(undecodable)?);
    loop {
        let read = move || {
            let mut piece = Vec::new();
            let read = decoder.by_ref().take(PIECE_BYTES).read_to_end(&mut piece);
            (decoder, read.map(|_| piece))
        };
        let piece;
        (decoder, piece) = bbb_sync::spawn_blocking(read).await.map_err(undecodable)?;
        let piece = piece.map_err(undecodable)?;
        if piece.is_empty() {
            return Ok(decoded.finish().await?);
        }
        if decoded.size_bytes() + piece.len() as u64 > request.limit_bytes {
            return Err(too_large(request.limit_bytes));
        }
        decoded.write(piece.into()).await?;
    }
}

fn undecodable(error: impl std::fmt::Display) -> AttemptError {
    let what = format!("the response has Content-Encoding: gzip, but cannot be decoded: {error}");
    AttemptError::permanent(FetchStatus::Aborted, what)
}
