//! Downloads one URL into a scratch file: follows redirects, resumes interrupted transfers,
//! revalidates cached copies, and enforces the size limit and checksum.

mod gzip;

use std::{sync::Arc, time::SystemTime};

use bbb_digest::Function;
use bbb_disk::{Disk, ScratchBlob, ScratchWriter};
use http::{HeaderMap, HeaderValue, Method, StatusCode, header};
use tokio::time::Instant;
use url::{Position, Url};

use crate::{
    Integrity, OriginClient, Validators,
    failure::{FetchStatus, UriFetchError},
    freshness::fresh_until,
    origin::OriginResponse,
    redirects::follow,
    retry::{AttemptError, Retries, status_error},
};

/// Longer `ETag` and `Last-Modified` values are ignored.
const MAX_VALIDATOR_BYTES: usize = 1 << 10;

/// The parameters of a download.
pub(crate) struct DownloadRequest<'a> {
    pub(crate) url: &'a Url,
    /// The client's headers, sent only to the origin of `url`.
    pub(crate) headers: HeaderMap,
    pub(crate) function: Function,
    pub(crate) integrity: Option<&'a Integrity>,
    /// The validators of a cached copy, for a conditional request.
    pub(crate) known: Option<&'a Validators>,
    /// The maximum size of the content.
    pub(crate) limit_bytes: u64,
    /// The deadline for retries and for waiting on a slow origin.
    pub(crate) retry_deadline: Instant,
    /// Whether the received bytes are kept after an error status. If not, the next attempt starts
    /// over, in case the `Range` header caused the error.
    pub(crate) resumes_after_errors: bool,
    /// Called with the number of bytes received so far.
    pub(crate) on_progress: &'a (dyn Fn(u64) + Sync),
}

/// The result of a successful download.
pub(crate) enum Downloaded {
    /// New content.
    Bytes(Box<ScratchBlob>, Validators),
    /// The cached copy is still valid.
    Unchanged(Validators),
}

/// The bytes that a failed download has received, so that a later download of the same content can
/// resume.
#[derive(Default)]
pub struct PartialDownload(Option<(ScratchWriter, Option<ResumeKey>)>);

impl PartialDownload {
    /// How many bytes have been received.
    pub fn size_bytes(&self) -> u64 {
        self.0.as_ref().map_or(0, |(scratch, _)| scratch.size_bytes())
    }
}

/// Downloads a URL, retrying transient failures. The caller checks the content with
/// [`verify_checksum`].
pub(crate) async fn download(
    origins: &OriginClient,
    disk: &Arc<Disk>,
    request: &DownloadRequest<'_>,
    now: SystemTime,
    partial: &mut PartialDownload,
) -> Result<Downloaded, AttemptError> {
    let checksum = request.integrity.map(Integrity::function);
    let (scratch, resume) = match partial.0.take() {
        Some(earlier) => earlier,
        None => (ScratchWriter::begin(disk, request.function, checksum).await?, None),
    };
    let mut download = Download { origins, request, scratch, resume };
    let mut retries = Retries::new(request.url, origins.timeouts(), request.retry_deadline);
    loop {
        match download.attempt(now).await {
            Ok(AttemptOutcome::Unchanged(validators)) => {
                return Ok(Downloaded::Unchanged(validators));
            }
            Ok(AttemptOutcome::Complete { validators, gzip_from }) => {
                let mut received = download.scratch.finish().await?;
                if let Some(location) = gzip_from {
                    received = gzip::decode_if_expected(received, &location, disk, request).await?;
                }
                return Ok(Downloaded::Bytes(Box::new(received), validators));
            }
            Err(attempt_error) => {
                if let Err(last) = retries.wait_for_retry(attempt_error).await {
                    partial.0 = Some((download.scratch, download.resume));
                    return Err(last);
                }
            }
        }
    }
}

pub(crate) fn verify_checksum(
    integrity: Option<&Integrity>,
    received: &ScratchBlob,
) -> Result<(), UriFetchError> {
    integrity.map_or(Ok(()), |integrity| integrity.check(&received.checksum())).map_err(|actual| {
        let what = format!("the checksum is {actual}, which differs from the requested one");
        UriFetchError::new(FetchStatus::Aborted, what)
    })
}

enum AttemptOutcome {
    Complete {
        validators: Validators,
        /// The final URL, if its response has `Content-Encoding: gzip`.
        gzip_from: Option<Url>,
    },
    Unchanged(Validators),
}

struct Download<'a> {
    origins: &'a OriginClient,
    request: &'a DownloadRequest<'a>,
    /// The bytes received so far, in a scratch file.
    scratch: ScratchWriter,
    /// Set if the partial download can be resumed.
    resume: Option<ResumeKey>,
}

/// Identifies a partial download. It resumes only from the same URL with the same `ETag`.
#[derive(PartialEq, Eq)]
struct ResumeKey {
    etag: HeaderValue,
    /// The URL without its query, because signatures change with each redirect.
    location: String,
}

impl Download<'_> {
    async fn attempt(&mut self, now: SystemTime) -> Result<AttemptOutcome, AttemptError> {
        let is_resuming = self.resume.is_some() && self.scratch.size_bytes() > 0;
        let (location, mut response) = self.follow(is_resuming).await?;
        let resume = resume(&location, &response);
        // The length of the whole content, if this response is only its remainder.
        let total_bytes = match response.status() {
            StatusCode::OK => {
                self.scratch.reset().await?;
                None
            }
            StatusCode::PARTIAL_CONTENT if is_resuming && resume == self.resume => {
                match total_len_if_remainder(
                    response.header(header::CONTENT_RANGE),
                    self.scratch.size_bytes(),
                ) {
                    Some(total_bytes) => Some(total_bytes),
                    None => {
                        return Err(
                            self.restart("the server sent a different range than requested")
                        );
                    }
                }
            }
            // The server cannot resume, or the content has changed.
            StatusCode::PARTIAL_CONTENT | StatusCode::RANGE_NOT_SATISFIABLE if is_resuming => {
                return Err(self.restart("the server cannot resume the interrupted download"));
            }
            StatusCode::NOT_MODIFIED if self.request.known.is_some() && !is_resuming => {
                return Ok(AttemptOutcome::Unchanged(self.revalidated(&response, now)));
            }
            _ => {
                if !self.request.resumes_after_errors {
                    self.resume = None;
                }
                return Err(status_error(&response));
            }
        };
        let is_gzip = is_gzip(&response);
        if is_encoded(&response) && !is_gzip && self.request.integrity.is_none() {
            let what = "the response has an unrequested Content-Encoding, and there is no checksum to \
                 verify it";
            return Err(AttemptError::permanent(FetchStatus::Aborted, what));
        }
        self.resume = resume;
        let validators = validators(&response, now);
        self.receive_body(&mut response).await?;
        if total_bytes.is_some_and(|total_bytes| total_bytes != self.scratch.size_bytes()) {
            return Err(self.restart("the response length differs from its Content-Range"));
        }
        Ok(AttemptOutcome::Complete { validators, gzip_from: is_gzip.then_some(location) })
    }

    /// Makes the next attempt start from the beginning.
    fn restart(&mut self, why: &str) -> AttemptError {
        self.resume = None;
        AttemptError::transient(FetchStatus::Aborted, why)
    }

    /// Follows redirects and returns the final URL and response.
    async fn follow(&self, is_resuming: bool) -> Result<(Url, OriginResponse), AttemptError> {
        let DownloadRequest { url, integrity, retry_deadline, .. } = self.request;
        let headers = |url: &Url| self.headers_for(url, is_resuming);
        follow(self.origins, &Method::GET, url, integrity.is_some(), headers, *retry_deadline).await
    }

    /// The headers for one hop. The client's headers go only to the requested URL's origin.
    fn headers_for(&self, url: &Url, is_resuming: bool) -> HeaderMap {
        let mut headers = if url.origin() == self.request.url.origin() {
            self.request.headers.clone()
        } else {
            HeaderMap::new()
        };
        if let Some(resume) = self.resume.as_ref().filter(|_| is_resuming) {
            headers.insert(header::RANGE, range_from(self.scratch.size_bytes()));
            headers.insert(header::IF_RANGE, resume.etag.clone());
        } else if let Some(known) = self.request.known {
            let conditions = [
                (header::IF_NONE_MATCH, &known.etag),
                (header::IF_MODIFIED_SINCE, &known.last_modified),
            ];
            for (name, value) in conditions {
                if let Some(value) =
                    value.as_ref().and_then(|value| HeaderValue::from_str(value).ok())
                {
                    headers.insert(name, value);
                }
            }
        }
        headers
    }

    async fn receive_body(&mut self, response: &mut OriginResponse) -> Result<(), AttemptError> {
        let limit_bytes = self.request.limit_bytes;
        let announced =
            response.header(header::CONTENT_LENGTH).and_then(|len| len.parse::<u64>().ok());
        if announced.is_some_and(|len| len.saturating_add(self.scratch.size_bytes()) > limit_bytes)
        {
            return Err(too_large(limit_bytes));
        }
        loop {
            let chunk = response.next_chunk().await.map_err(|error| {
                let progress = format!("after {} bytes", self.scratch.size_bytes());
                AttemptError::from(error).with_context(&progress)
            })?;
            let Some(chunk) = chunk else { return Ok(()) };
            if self.scratch.size_bytes() + chunk.len() as u64 > limit_bytes {
                return Err(too_large(limit_bytes));
            }
            self.scratch.write(chunk).await?;
            (self.request.on_progress)(self.scratch.size_bytes());
        }
    }

    /// Updates a cached copy's validators from a 304 response.
    fn revalidated(&self, response: &OriginResponse, now: SystemTime) -> Validators {
        let mut revalidated = validators(response, now);
        if let Some(known) = self.request.known {
            revalidated.etag = revalidated.etag.or_else(|| known.etag.clone());
            revalidated.last_modified =
                revalidated.last_modified.or_else(|| known.last_modified.clone());
            // Fields that a 304 omits keep their stored values (RFC 9111, section 3.2).
            revalidated.fresh_until = revalidated.fresh_until.or(known.fresh_until);
        }
        revalidated
    }
}

fn too_large(limit_bytes: u64) -> AttemptError {
    let what = format!(
        "the download is larger than the limit of {limit_bytes} bytes (half of --cache_size, or a \
         constant if --bucket is set)"
    );
    AttemptError::permanent(FetchStatus::Exhausted, what)
}

fn range_from(start: u64) -> HeaderValue {
    HeaderValue::from_str(&format!("bytes={start}-"))
        .unwrap_or(HeaderValue::from_static("bytes=0-"))
}

/// Returns the resume state if the response has a strong `ETag` (RFC 9110, section 13.1.5).
fn resume(location: &Url, response: &OriginResponse) -> Option<ResumeKey> {
    let etag = response.headers().get(header::ETAG)?;
    let is_strong = etag.as_bytes().starts_with(b"\"");
    let location = location[..Position::AfterPath].to_owned();
    (is_strong && etag.len() <= MAX_VALIDATOR_BYTES)
        .then(|| ResumeKey { etag: etag.clone(), location })
}

/// Returns the total length if `content_range` runs exactly from `start` to the end (RFC 9110,
/// section 14.4).
fn total_len_if_remainder(content_range: Option<&str>, start: u64) -> Option<u64> {
    let (part, total) = content_range?.strip_prefix("bytes ")?.split_once('/')?;
    let (first, last) = part.split_once('-')?;
    let [first, last, total] = [first, last, total].map(|number| number.trim().parse::<u64>().ok());
    let total = total?;
    (first? == start && start < total && last?.checked_add(1)? == total).then_some(total)
}

fn is_gzip(response: &OriginResponse) -> bool {
    let coding = response.header(header::CONTENT_ENCODING).unwrap_or_default();
    ["gzip", "x-gzip"].iter().any(|gzip| coding.eq_ignore_ascii_case(gzip))
}

/// Whether the response has an unrequested encoding, so that its bytes may differ from the asset's.
fn is_encoded(response: &OriginResponse) -> bool {
    let codings = |name, plain: &'static str| {
        let values = response.headers().get_all(name).iter();
        values.flat_map(|value| value.as_bytes().split(|byte| *byte == b',')).any(move |coding| {
            let coding = coding.trim_ascii();
            !coding.is_empty() && !coding.eq_ignore_ascii_case(plain.as_bytes())
        })
    };
    codings(header::CONTENT_ENCODING, "identity") || codings(header::TRANSFER_ENCODING, "chunked")
}

fn validators(response: &OriginResponse, now: SystemTime) -> Validators {
    let text = |name| {
        let text = response.header(name).filter(|text| text.len() <= MAX_VALIDATOR_BYTES);
        text.map(str::to_owned)
    };
    Validators {
        etag: text(header::ETAG),
        last_modified: text(header::LAST_MODIFIED),
        fresh_until: fresh_until(response.headers(), now),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn content_range_must_cover_exactly_the_remainder() {
        for (range, expected) in [
            ("bytes 5-9/10", Some(10)),
            ("bytes 5-8/10", None),
            ("bytes 4-9/10", None),
            ("bytes 5-9/*", None),
            ("bytes 5-4/5", None),
            ("bytes */10", None),
            ("bytes 5-18446744073709551615/10", None),
            ("bytes 5-9", None),
            ("lines 5-9/10", None),
            ("", None),
        ] {
            assert_eq!(total_len_if_remainder(Some(range), 5), expected, "{range}");
        }
        assert_eq!(total_len_if_remainder(None, 5), None);
    }
}
