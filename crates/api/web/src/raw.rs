//! Sends users' files for the download links of all pages, with headers that stop a browser from
//! running their content.

use axum::body::Body;
use axum::response::{IntoResponse, Response};
use bbb_digest::Digest;
use bbb_store::{ReadOptions, Stores};
use bytes::Bytes;
use futures::{StreamExt as _, TryStreamExt as _, stream};
use http::header::{CONTENT_DISPOSITION, CONTENT_LENGTH, CONTENT_SECURITY_POLICY, CONTENT_TYPE};
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};

use crate::request::PageResult;
use crate::secrets::{Secrets, download};

const TEXT: &str = "text/plain; charset=utf-8";
/// A file is binary if this many bytes at its start have a zero, as for git.
const SNIFFED_BYTES: usize = 8000;

/// Streams a blob as a file called `name`. Text loses its `secrets`. A binary file stays as it is,
/// because a mask would break it.
pub(crate) async fn blob(
    stores: &Stores,
    digest: &Digest,
    name: &str,
    secrets: Secrets,
) -> PageResult {
    secrets.check()?;
    let mut rest = stores.cas.get(*digest, ReadOptions::ALL).await?.into_stream().fuse();
    let mut start = Vec::new();
    while start.len() < SNIFFED_BYTES
        && let Some(chunk) = rest.try_next().await?
    {
        start.extend_from_slice(&chunk);
    }
    let is_text = is_text(name, &start);
    let chunks = stream::iter([Ok(Bytes::from(start))]).chain(rest).boxed();
    if is_text {
        return Ok(file(name, Body::from_stream(download::masked(chunks, name, secrets))));
    }
    secrets.check_binary()?;
    let mut response = file(name, Body::from_stream(chunks));
    response.headers_mut().insert(CONTENT_LENGTH, digest.size_bytes().into());
    Ok(response)
}

/// Whether secrets can be masked in the file `name`, of which these are the first `bytes`.
pub(crate) fn is_text(name: &str, bytes: &[u8]) -> bool {
    download::is_log(name) || !bytes[..bytes.len().min(SNIFFED_BYTES)].contains(&0)
}

/// Plain text and raster images open in the browser; everything else is a download.
pub(crate) fn file(name: &str, body: impl Into<Body>) -> Response {
    let name = name.rsplit('/').next().unwrap_or_default();
    let (content_type, disposition) = match inline_type(name) {
        Some(content_type) => (content_type, "inline"),
        None => ("application/octet-stream", "attachment"),
    };
    let name = utf8_percent_encode(name, NON_ALPHANUMERIC);
    let disposition = format!("{disposition}; filename*=UTF-8''{name}");
    let headers = [
        (CONTENT_TYPE, content_type),
        (CONTENT_DISPOSITION, &disposition),
        (CONTENT_SECURITY_POLICY, "sandbox; default-src 'none'"),
    ];
    (headers, body.into()).into_response()
}

pub(crate) fn inline_type(name: &str) -> Option<&'static str> {
    match name.rsplit('.').next()?.to_ascii_lowercase().as_str() {
        "txt" | "log" | "stdout" | "stderr" => Some(TEXT),
        "png" => Some("image/png"),
        "jpg" | "jpeg" => Some("image/jpeg"),
        "gif" => Some("image/gif"),
        "webp" => Some("image/webp"),
        _ => None,
    }
}
