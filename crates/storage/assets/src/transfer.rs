//! An HTTP client interface for other crates, such as `bbb-registry`.
//!
//! Its requests get the fetch policy, proxies, redirects, retries and timeouts of asset downloads,
//! but are not cached as assets.

use std::{
    sync::Arc,
    time::{Duration, SystemTime},
};

use bbb_digest::{Digest, Function};
use bbb_disk::{Disk, ScratchBlob};
use bytes::{Bytes, BytesMut};
use http::{HeaderMap, HeaderValue, Method, StatusCode, header};
use tokio::time::{self, Instant};
use url::Url;

use crate::{
    FetchStatus, Integrity, OriginClient, UriFetchError,
    download::{DownloadRequest, Downloaded, PartialDownload, download},
    redirects::follow,
    retry::{AttemptError, Rejection, Retries, status_error},
};

/// A request for one URL.
pub struct Transfer<'a> {
    /// The client to use.
    pub origins: &'a OriginClient,
    /// The URL.
    pub url: &'a Url,
    /// The `Authorization` header. After a redirect it is sent only to the scheme, host and port of
    /// `url`.
    pub authorization: Option<HeaderValue>,
    /// No attempt starts after this time.
    pub deadline: Instant,
}

/// A successful response that is held in memory.
#[derive(Debug)]
pub struct Document {
    /// The response's headers.
    pub headers: HeaderMap,
    /// The whole body.
    pub body: Bytes,
}

/// Why a [`Transfer`] failed. No message has a query string or a header value.
#[derive(Debug, thiserror::Error)]
pub enum TransferError {
    /// The server answered with a status that a retry would not change.
    #[error("the server answers {}", .0.status)]
    Rejected(Box<Rejection>),
    /// The fetch policy forbids an address or a redirect, or the proxy does.
    #[error("{0}")]
    Forbidden(String),
    /// The server is down, slow or limits the rate, even after retries. Also holds the delay that
    /// it asks for, or zero.
    #[error("{0}")]
    Unavailable(String, Duration),
    /// The server or proxy is set up wrongly, for example with an untrusted certificate.
    #[error("{0}")]
    Misconfigured(String),
    /// The body is longer than this many bytes.
    #[error("the server sends more than {0} bytes")]
    TooLarge(u64),
    /// The body has this digest, which is not the expected one.
    #[error("the server sends {} bytes with the digest sha256:{}", .0.size_bytes(), .0.hex().as_str())]
    Mismatch(Digest),
    /// The scratch file could not be written.
    #[error(transparent)]
    Storage(bbb_store::Error),
}

impl Transfer<'_> {
    /// Sends a GET or HEAD that accepts the media types `accept`, and reads a body of up to
    /// `limit_bytes` by the deadline.
    ///
    /// # Errors
    /// See [`TransferError`].
    pub async fn read(
        &self,
        method: Method,
        accept: &'static str,
        limit_bytes: u64,
    ) -> Result<Document, TransferError> {
        let mut retries = Retries::new(self.url, self.origins.timeouts(), self.deadline);
        loop {
            match self.read_once(&method, accept, limit_bytes).await {
                Ok(document) => return Ok(document),
                Err(error) => {
                    let waited = retries.wait_for_retry(error).await;
                    waited.map_err(|error| TransferError::new(error, limit_bytes))?;
                }
            }
        }
    }

    /// Downloads the blob with the SHA-256 digest `expected` into the scratch directory of `disk`,
    /// and resumes if the connection breaks. Calls `on_progress` with the number of bytes received
    /// so far. After a failure, `partial` holds them for the next call.
    ///
    /// # Errors
    /// See [`TransferError`].
    pub async fn download(
        &self,
        disk: &Arc<Disk>,
        expected: Digest,
        partial: &mut PartialDownload,
        on_progress: &(dyn Fn(u64) + Sync),
    ) -> Result<ScratchBlob, TransferError> {
        let request = DownloadRequest {
            url: self.url,
            headers: self.headers_for(self.url),
            function: Function::Sha256,
            integrity: Some(&Integrity::sha256(expected.hash())),
            known: None,
            limit_bytes: expected.size_bytes(),
            retry_deadline: self.deadline,
            resumes_after_errors: true,
            on_progress,
        };
        match download(self.origins, disk, &request, SystemTime::now(), partial).await {
            Ok(Downloaded::Bytes(received, _)) if received.digest() == expected => Ok(*received),
            Ok(Downloaded::Bytes(received, _)) => Err(TransferError::Mismatch(received.digest())),
            Ok(Downloaded::Unchanged(_)) => Err(TransferError::Misconfigured(
                "the server answered 304 to an unconditional request".to_owned(),
            )),
            Err(error) => Err(TransferError::new(error, expected.size_bytes())),
        }
    }

    async fn read_once(
        &self,
        method: &Method,
        accept: &'static str,
        limit_bytes: u64,
    ) -> Result<Document, AttemptError> {
        let headers = |url: &Url| {
            let mut headers = self.headers_for(url);
            headers.insert(header::ACCEPT, HeaderValue::from_static(accept));
            headers
        };
        let read = async {
            let has_checksum = false;
            let (_, mut response) =
                follow(self.origins, method, self.url, has_checksum, headers, self.deadline)
                    .await?;
            if response.status() != StatusCode::OK {
                return Err(status_error(&response));
            }
            let mut body = BytesMut::new();
            while let Some(chunk) = response.next_chunk().await? {
                if (body.len() + chunk.len()) as u64 > limit_bytes {
                    return Err(AttemptError::permanent(FetchStatus::Exhausted, "too large"));
                }
                body.extend_from_slice(&chunk);
            }
            Ok(Document { headers: response.headers().clone(), body: body.freeze() })
        };
        let timed_out = |_| AttemptError::permanent(FetchStatus::TimedOut, "no answer in time");
        time::timeout_at(self.deadline, read).await.map_err(timed_out)?
    }

    fn headers_for(&self, url: &Url) -> HeaderMap {
        let authorization = self.authorization.iter().filter(|_| url.origin() == self.url.origin());
        authorization.map(|value| (header::AUTHORIZATION, value.clone())).collect()
    }
}

impl TransferError {
    /// Classifies the last attempt of a transfer that was limited to `limit_bytes`.
    fn new(error: AttemptError, limit_bytes: u64) -> Self {
        let is_transient = error.is_transient();
        let retry_after = error.retry_after();
        match (*error.failure, error.rejection) {
            (UriFetchError::Storage(error), _) => Self::Storage(error),
            (failure, _) if is_transient => Self::Unavailable(failure.to_string(), retry_after),
            (_, Some(rejection)) => Self::Rejected(rejection),
            (UriFetchError::Upstream { status, what }, None) => match status {
                FetchStatus::Denied => Self::Forbidden(what),
                FetchStatus::TimedOut => {
                    Self::Unavailable("no answer in time".to_owned(), retry_after)
                }
                FetchStatus::Exhausted => Self::TooLarge(limit_bytes),
                FetchStatus::NotFound | FetchStatus::Aborted => Self::Misconfigured(what),
            },
            (failure, None) => Self::Misconfigured(failure.to_string()),
        }
    }
}
