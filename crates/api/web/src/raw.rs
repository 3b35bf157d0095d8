//! Sends users' files for the download links of all pages, with headers that stop a browser from
//! running their content.

use axum::body::Body;
use axum::response::{IntoResponse, Response};
use bbb_digest::Digest;
use bbb_store::{ReadOptions, Stores};
use http::header::{CONTENT_DISPOSITION, CONTENT_LENGTH, CONTENT_SECURITY_POLICY, CONTENT_TYPE};
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};

use crate::request::PageResult;

const TEXT: &str = "text/plain; charset=utf-8";

/// Streams a blob as a file called `name`.
pub(crate) async fn blob(stores: &Stores, digest: &Digest, name: &str) -> PageResult {
    let blob = stores.cas.get(*digest, ReadOptions::ALL).await?;
    let mut response = file(name, Body::from_stream(blob.into_stream()));
    response.headers_mut().insert(CONTENT_LENGTH, digest.size_bytes().into());
    Ok(response)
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
