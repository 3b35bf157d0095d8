//! Downloads one URL for `Assets`: follows redirects, resumes interrupted transfers, revalidates
//! cached copies, and enforces the size limit and checksum.

use std::{
    sync::Arc,
    time::{Duration, SystemTime},
};

use bbb_digest::Function;
use bbb_disk::{Disk, Intake, Received};
use http::{HeaderMap, HeaderValue, StatusCode, header};
use tokio::time::Instant;
use url::{Position, Url};

use crate::{
    Integrity, Origins, Validators,
    failure::{Failed, Failure},
    origin::Answer,
    redirects::{AttemptError, Tries, follow, refusal},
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
    /// The maximum size.
    pub(crate) limit_bytes: u64,
    /// The deadline for retries and for waiting on a slow origin.
    pub(crate) retry_deadline: Instant,
}

/// The result of a successful download.
pub(crate) enum Downloaded {
    /// New content.
    Bytes(Received, Validators),
    /// The cached copy is still valid.
    Unchanged(Validators),
}

/// Downloads a URL, retrying transient failures.
pub(crate) async fn download(
    origins: &Origins,
    disk: &Arc<Disk>,
    request: &DownloadRequest<'_>,
    now: SystemTime,
) -> Result<Downloaded, Failure> {
    let intake =
        Intake::begin(disk, request.function, request.integrity.map(Integrity::function)).await;
    let mut download =
        Download { origins, request, intake: intake.map_err(Failure::Storage)?, resume: None };
    let mut tries = Tries::new(request.url, origins.bounds(), request.retry_deadline);
    loop {
        match download.attempt(now).await {
            Ok(AttemptOutcome::Unchanged(validators)) => {
                return Ok(Downloaded::Unchanged(validators));
            }
            Ok(AttemptOutcome::All(validators)) => {
                let received = download.intake.finish().await?;
                verify_checksum(request.integrity, &received)?;
                return Ok(Downloaded::Bytes(received, validators));
            }
            Err(attempt_error) => tries.again(attempt_error).await?,
        }
    }
}

fn verify_checksum(integrity: Option<&Integrity>, received: &Received) -> Result<(), Failure> {
    integrity.map_or(Ok(()), |integrity| integrity.check(&received.checksum())).map_err(|actual| {
        let what = format!("the checksum is {actual}, which differs from the requested one");
        Failure::new(Failed::Aborted, what)
    })
}

enum AttemptOutcome {
    All(Validators),
    Unchanged(Validators),
}

struct Download<'a> {
    origins: &'a Origins,
    request: &'a DownloadRequest<'a>,
    intake: Intake,
    /// Set if the partial download can be resumed.
    resume: Option<Resume>,
}

/// Identifies a partial download. It resumes only from the same URL with the same `ETag`.
#[derive(PartialEq, Eq)]
struct Resume {
    etag: HeaderValue,
    /// The URL without its query, because signatures change with each redirect.
    location: String,
}

impl Download<'_> {
    async fn attempt(&mut self, now: SystemTime) -> Result<AttemptOutcome, AttemptError> {
        let is_resuming = self.resume.is_some() && self.intake.size_bytes() > 0;
        let (location, mut answer) = self.follow(is_resuming).await?;
        let resume = resume(&location, &answer);
        let whole_bytes = match answer.status() {
            StatusCode::OK => {
                self.intake.reset().await?;
                None
            }
            StatusCode::PARTIAL_CONTENT if is_resuming && resume == self.resume => {
                match total_len_if_remainder(
                    answer.header(header::CONTENT_RANGE),
                    self.intake.size_bytes(),
                ) {
                    Some(whole_bytes) => Some(whole_bytes),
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
                return Ok(AttemptOutcome::Unchanged(self.renewed(&answer, now)));
            }
            _ => {
                self.resume = None;
                return Err(refusal(&answer));
            }
        };
        if is_encoded(&answer) && self.request.integrity.is_none() {
            let what = "the response has an unrequested Content-Encoding, and there is no checksum to \
                 verify it";
            return Err(AttemptError::permanent(Failed::Aborted, what));
        }
        self.resume = resume;
        let validators = validators(&answer, now);
        self.receive_body(&mut answer).await?;
        if whole_bytes.is_some_and(|whole_bytes| whole_bytes != self.intake.size_bytes()) {
            return Err(self.restart("the response length differs from its Content-Range"));
        }
        Ok(AttemptOutcome::All(validators))
    }

    /// Makes the next attempt start from the beginning.
    fn restart(&mut self, why: &str) -> AttemptError {
        self.resume = None;
        AttemptError::transient(Failed::Aborted, why)
    }

    /// Follows redirects and returns the final URL and response.
    async fn follow(&self, is_resuming: bool) -> Result<(Url, Answer), AttemptError> {
        let DownloadRequest { url, integrity, retry_deadline, .. } = self.request;
        let headers = |url: &Url| self.headers_for(url, is_resuming);
        follow(self.origins, url, integrity.is_some(), headers, *retry_deadline).await
    }

    /// The headers for one hop. The client's headers go only to the requested URL's origin.
    fn headers_for(&self, url: &Url, is_resuming: bool) -> HeaderMap {
        let mut headers = if url.origin() == self.request.url.origin() {
            self.request.headers.clone()
        } else {
            HeaderMap::new()
        };
        if let Some(resume) = self.resume.as_ref().filter(|_| is_resuming) {
            headers.insert(
                header::RANGE,
                number_header(&format!("bytes={}-", self.intake.size_bytes())),
            );
            headers.insert(header::IF_RANGE, resume.etag.clone());
        } else if let Some(known) = self.request.known {
            let both = [
                (header::IF_NONE_MATCH, &known.etag),
                (header::IF_MODIFIED_SINCE, &known.last_modified),
            ];
            for (name, value) in both {
                if let Some(value) =
                    value.as_ref().and_then(|value| HeaderValue::from_str(value).ok())
                {
                    headers.insert(name, value);
                }
            }
        }
        headers
    }

    async fn receive_body(&mut self, answer: &mut Answer) -> Result<(), AttemptError> {
        let limit_bytes = self.request.limit_bytes;
        let too_large = || {
            let what = format!(
                "the download is larger than the limit of {limit_bytes} bytes (half of \
                 --cache_size, or a constant if --bucket is set)"
            );
            AttemptError::permanent(Failed::Exhausted, what)
        };
        let announced =
            answer.header(header::CONTENT_LENGTH).and_then(|len| len.parse::<u64>().ok());
        if announced.is_some_and(|len| len.saturating_add(self.intake.size_bytes()) > limit_bytes) {
            return Err(too_large());
        }
        loop {
            match answer.next().await {
                Ok(Some(piece)) => {
                    if self.intake.size_bytes() + piece.len() as u64 > limit_bytes {
                        return Err(too_large());
                    }
                    self.intake.write(piece).await?;
                }
                Ok(None) => return Ok(()),
                Err(error) => {
                    let mut attempt_error = AttemptError::from(error);
                    let after = format!("after {} bytes", self.intake.size_bytes());
                    attempt_error.failure = attempt_error.failure.after(&after);
                    return Err(attempt_error);
                }
            }
        }
    }

    /// Updates a cached copy's validators from a 304 response.
    fn renewed(&self, answer: &Answer, now: SystemTime) -> Validators {
        let mut renewed = validators(answer, now);
        if let Some(known) = self.request.known {
            renewed.etag = renewed.etag.or_else(|| known.etag.clone());
            renewed.last_modified = renewed.last_modified.or_else(|| known.last_modified.clone());
            // Fields that a 304 omits keep their stored values (RFC 9111, section 3.2).
            renewed.fresh_until = renewed.fresh_until.or(known.fresh_until);
        }
        renewed
    }
}

fn number_header(text: &str) -> HeaderValue {
    HeaderValue::from_str(text).unwrap_or(HeaderValue::from_static("bytes=0-"))
}

/// Returns the resume state if the response has a strong `ETag` (RFC 9110, section 13.1.5).
fn resume(location: &Url, answer: &Answer) -> Option<Resume> {
    let etag = answer.headers().get(header::ETAG)?;
    let is_strong = etag.as_bytes().starts_with(b"\"");
    let location = location[..Position::AfterPath].to_owned();
    (is_strong && etag.len() <= MAX_VALIDATOR_BYTES)
        .then(|| Resume { etag: etag.clone(), location })
}

/// Returns the total length if `content_range` runs exactly from `start` to the end (RFC 9110,
/// section 14.4).
fn total_len_if_remainder(content_range: Option<&str>, start: u64) -> Option<u64> {
    let (part, whole) = content_range?.strip_prefix("bytes ")?.split_once('/')?;
    let (first, last) = part.split_once('-')?;
    let [first, last, whole] = [first, last, whole].map(|number| number.trim().parse::<u64>().ok());
    let whole = whole?;
    (first? == start && start < whole && last?.checked_add(1)? == whole).then_some(whole)
}

/// Whether the response has an unrequested encoding, so that its bytes may differ from the asset's.
fn is_encoded(answer: &Answer) -> bool {
    let codings = |name, plain: &'static str| {
        let values = answer.headers().get_all(name).iter();
        values.flat_map(|value| value.as_bytes().split(|byte| *byte == b',')).any(move |coding| {
            let coding = coding.trim_ascii();
            !coding.is_empty() && !coding.eq_ignore_ascii_case(plain.as_bytes())
        })
    };
    codings(header::CONTENT_ENCODING, "identity") || codings(header::TRANSFER_ENCODING, "chunked")
}

fn validators(answer: &Answer, now: SystemTime) -> Validators {
    let text = |name| {
        let text = answer.header(name).filter(|text| text.len() <= MAX_VALIDATOR_BYTES);
        text.map(str::to_owned)
    };
    Validators {
        etag: text(header::ETAG),
        last_modified: text(header::LAST_MODIFIED),
        fresh_until: fresh_until(answer.headers(), now),
    }
}

/// When a response received at `now` becomes stale, if the origin specifies it. Follows the rules
/// for a shared cache (RFC 9111, section 4.2).
fn fresh_until(headers: &HeaderMap, now: SystemTime) -> Option<SystemTime> {
    // Repeated headers form one list.
    let lines = headers.get_all(header::CACHE_CONTROL).iter().filter_map(|line| line.to_str().ok());
    let directives = lines.flat_map(|line| line.split(','));
    let directives: Vec<String> =
        directives.map(|directive| directive.trim().to_ascii_lowercase()).collect();
    if directives.iter().any(|part| matches!(&**part, "no-cache" | "no-store" | "private")) {
        return Some(now);
    }
    let seconds = |name: &str| {
        let value = directives.iter().find_map(|part| part.strip_prefix(name)?.strip_prefix('='));
        value.and_then(|value| value.trim_matches('"').parse::<u32>().ok())
    };
    let text = |name| headers.get(name).map(|value: &HeaderValue| value.to_str().unwrap_or(""));
    let age = seconds("s-maxage").or_else(|| seconds("max-age"));
    let lifetime = match age {
        Some(age) => Duration::from_secs(age.into()),
        None => {
            // Measure against the origin's clock. An invalid `Expires` means already stale.
            let expires = httpdate::parse_http_date(text(header::EXPIRES)?);
            let date = text(header::DATE).and_then(|date| httpdate::parse_http_date(date).ok());
            let lived = expires.map(|expires| expires.duration_since(date.unwrap_or(now)));
            lived.map(Result::unwrap_or_default).unwrap_or_default()
        }
    };
    // Subtract the time spent in upstream caches.
    let age = text(header::AGE).and_then(|age| age.trim().parse::<u32>().ok()).unwrap_or(0);
    Some(now + lifetime.saturating_sub(Duration::from_secs(age.into())))
}

#[cfg(test)]
mod tests {
    use std::time::UNIX_EPOCH;

    use http::HeaderName;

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

    #[test]
    fn freshness_follows_cache_headers() {
        let now = UNIX_EPOCH + Duration::from_secs(1_000_000);
        let at = |seconds: u64| Some(now + Duration::from_secs(seconds));
        // One minute after `now`.
        let date = "Mon, 12 Jan 1970 13:47:40 GMT";
        for (headers, expected) in [
            (&[][..], None),
            (&[("cache-control", "public")], None),
            (&[("cache-control", "max-age=60")], at(60)),
            (
                &[("cache-control", "public, MAX-AGE=\"60\", s-maxage=70"), ("expires", date)],
                at(70),
            ),
            (&[("cache-control", "no-cache, max-age=60")], at(0)),
            (&[("cache-control", "no-store")], at(0)),
            (&[("cache-control", "public"), ("cache-control", "max-age=60")], at(60)),
            (&[("cache-control", "max-age=60"), ("cache-control", "x, no-cache")], at(0)),
            (&[("cache-control", "max-age=60"), ("age", "50")], at(10)),
            (&[("cache-control", "max-age=60"), ("age", "70")], at(0)),
            (&[("cache-control", "max-age=60"), ("age", "x")], at(60)),
            (&[("expires", date)], at(60)),
            (&[("expires", date), ("age", "20")], at(40)),
            (&[("expires", date), ("date", "Mon, 12 Jan 1970 13:47:10 GMT")], at(30)),
            (&[("expires", date), ("date", "Mon, 12 Jan 1970 14:00:00 GMT")], at(0)),
            (&[("expires", "0")], at(0)),
            (&[("cache-control", "max-age=x")], None),
        ] {
            let mut map = HeaderMap::new();
            for (name, value) in headers {
                map.append(HeaderName::from_static(name), HeaderValue::from_static(value));
            }
            assert_eq!(fresh_until(&map, now), expected, "{headers:?}");
        }
    }
}
