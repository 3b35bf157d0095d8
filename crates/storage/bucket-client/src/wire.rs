//! An HTTP middleware below `object_store` that turns error responses into typed errors, by the
//! table in `answers.rs`.
//!
//! `object_store` classifies errors by HTTP status alone and does not always expose even that. But
//! a proxy's 404 must not look like a missing object, nor a full bucket like a server fault.

use async_trait::async_trait;
use http::{
    HeaderMap, HeaderValue, Method,
    header::{AUTHORIZATION, CONTENT_LENGTH},
};
use object_store::{
    Certificate, ClientOptions,
    client::{
        HttpClient, HttpConnector, HttpError, HttpErrorKind, HttpRequest, HttpResponse, HttpService,
    },
};

use crate::{
    answers::{ErrorClass, ServerFault, element},
    transport::Transport,
};

/// How much of an error's body is parsed.
const MAX_ERROR_BYTES: usize = 16 << 10;

/// The start of an error in an XML body.
const ERROR_TAG: &str = "<Error";

/// How the root element of a listing begins, with S3 servers and Google, and with Azure.
const LISTING_TAGS: [&str; 3] = ["ListBucket", "ListObjects", "EnumerationResults"];

/// The headers in which S3 servers and Google number their responses.
const REQUEST_IDS: [&str; 2] = ["x-amz-request-id", "x-guploader-uploadid"];

/// The header with Azure's error code. The answer to a HEAD has it too.
const AZURE_CODE: &str = "x-ms-error-code";

/// The header in which S3 names the region of a bucket.
const BUCKET_REGION: &str = "x-amz-bucket-region";

/// The longest text that counts as the name of a region.
const MAX_REGION_BYTES: usize = 64;

/// An S3 server's answer to a request that is signed for, or sent to, another region than the
/// bucket's.
#[derive(Debug, thiserror::Error)]
#[error("{advice}")]
pub(crate) struct WrongRegion {
    advice: String,
    source: ServerFault,
}

impl WrongRegion {
    /// Recognizes such an answer. `authorization` is the request's header; `headers` and `body` are
    /// the answer's.
    fn of(
        fault: &ServerFault,
        authorization: Option<&HeaderValue>,
        headers: &HeaderMap,
        body: &[u8],
    ) -> Option<Self> {
        // The signature's scope is `KEY/DATE/REGION/s3/aws4_request`.
        let (scope, _) = authorization?.to_str().ok()?.split_once("/s3/aws4_request")?;
        let (_, used) = scope.rsplit_once('/')?;
        let body = String::from_utf8_lossy(body);
        let is_plain = |name: &&str| {
            (1..=MAX_REGION_BYTES).contains(&name.len())
                && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte))
        };
        let named = headers.get(BUCKET_REGION).and_then(|name| name.to_str().ok());
        let named = named.or_else(|| element(&body, "Region")).filter(is_plain);
        // Some servers name the region in every error, so the code must be about it too. A HEAD
        // gets no code.
        let advice = match (fault.status, fault.code.as_str(), named) {
            (301, _, Some(region))
            | (
                400,
                "" | "AuthorizationHeaderMalformed" | "IllegalLocationConstraintException",
                Some(region),
            ) if region != used => {
                format!(
                    "the bucket is in the region {region}, not in {used}; set --region={region}"
                )
            }
            (301, _, Some(region)) | (400, "IllegalLocationConstraintException", Some(region)) => {
                format!(
                    "the bucket is in the region {region}; set --endpoint to that region's, or unset it"
                )
            }
            (301, "PermanentRedirect", None)
            | (400, "IllegalLocationConstraintException", None) => {
                format!(
                    "the bucket is at another endpoint; check --region, which is {used}, and --endpoint"
                )
            }
            _ => return None,
        };
        Some(Self { advice, source: fault.clone() })
    }
}

/// The HTTP connector for all stores and their token services.
#[derive(Clone, Debug, Default)]
pub(super) struct BucketConnector {
    /// Certificate authorities to trust besides the system's.
    pub(super) ca_certificates: Vec<Certificate>,
}

impl HttpConnector for BucketConnector {
    fn connect(&self, options: &ClientOptions) -> object_store::Result<HttpClient> {
        let ca_certificates = self.ca_certificates.iter().cloned();
        let options = ca_certificates.fold(options.clone(), ClientOptions::with_root_certificate);
        Ok(HttpClient::new(ClassifyingService(Transport::new(options)?)))
    }
}

#[derive(Debug)]
struct ClassifyingService(Transport);

#[async_trait]
impl HttpService for ClassifyingService {
    async fn call(&self, mut request: HttpRequest) -> Result<HttpResponse, HttpError> {
        // The HTTP client leaves out the length of an empty body, as in a copy. Google Cloud
        // Storage then answers 411. Not `is_empty`: `object_store` 0.14 has it inverted for the
        // body of an upload.
        if matches!(*request.method(), Method::PUT | Method::POST)
            && request.body().content_length() == 0
        {
            request.headers_mut().insert(CONTENT_LENGTH, HeaderValue::from(0));
        }
        let is_head = request.method() == Method::HEAD;
        let body_check = body_check(&request);
        let authorization = request.headers().get(AUTHORIZATION).cloned();
        let response = self.0.send(request).await?;
        let status = response.status().as_u16();
        let is_success = status < 300;
        if is_success && body_check.is_none() || status == 304 {
            return Ok(response);
        }
        let (parts, body) = response.into_parts();
        let body = body.bytes().await;
        // An error status stands even if its body is interrupted.
        let body = if is_success { body? } else { body.unwrap_or_default() };
        if is_success && body_check.is_some_and(|is_good| is_good(&body)) {
            return Ok(HttpResponse::from_parts(parts, body.into()));
        }
        let error = &body[find(&body, ERROR_TAG).unwrap_or(0)..];
        let error = &error[..error.len().min(MAX_ERROR_BYTES)];
        let fault = with_headers(ServerFault::parse(status, error), &parts.headers, is_head);
        // Pass these responses on, so that `object_store` turns them into the errors that callers
        // match on, such as `NotFound`. It does not do that for a missing multipart upload.
        if matches!(fault.class(), ErrorClass::Missing | ErrorClass::Conflict)
            && fault.code != "NoSuchUpload"
        {
            return Ok(HttpResponse::from_parts(parts, body.into()));
        }
        Err(match WrongRegion::of(&fault, authorization.as_ref(), &parts.headers, error) {
            Some(wrong) => HttpError::new(HttpErrorKind::Unknown, wrong),
            None => HttpError::new(HttpErrorKind::Unknown, fault),
        })
    }
}

/// The test that the body of a successful response must pass, where the status is not enough.
fn body_check(request: &HttpRequest) -> Option<fn(&[u8]) -> bool> {
    let mut query = request.uri().query().unwrap_or_default().split('&');
    if query.any(|pair| matches!(pair, "list-type=2" | "comp=list")) {
        // The library would read a proxy's maintenance page as an empty listing.
        Some(|body| LISTING_TAGS.iter().any(|tag| find(body, tag).is_some()))
    } else if request.method() == Method::POST
        || request.headers().contains_key("x-amz-copy-source")
    {
        // Copies, bulk deletes and completions of multipart uploads can report errors under
        // status 200.
        Some(|body| find(body, ERROR_TAG).is_none())
    } else {
        None
    }
}

/// Completes the error's code, message and date from the response headers.
fn with_headers(mut fault: ServerFault, headers: &HeaderMap, is_head: bool) -> ServerFault {
    let header = |name| headers.get(name).and_then(|value| value.to_str().ok());
    // Garage sends no request ID, but its response to a HEAD has the XML content type of the
    // omitted error body.
    let is_from_store = REQUEST_IDS.iter().any(|name| headers.contains_key(*name))
        || header("content-type").is_some_and(|it| it.starts_with("application/xml"));
    if let Some(code) = header(AZURE_CODE) {
        code.clone_into(&mut fault.code);
    } else if is_head && is_from_store && fault.status == 404 {
        "NoSuchKey".clone_into(&mut fault.code);
    } else if !is_head && !is_from_store && fault.code.is_empty() && fault.message.is_empty() {
        "(no error code; this may be a proxy)".clone_into(&mut fault.message);
    }
    let date = header("date").and_then(|it| chrono::DateTime::parse_from_rfc2822(it).ok());
    ServerFault { date: date.map(Into::into), ..fault }
}

fn find(body: &[u8], text: &str) -> Option<usize> {
    body.windows(text.len()).position(|window| window == text.as_bytes())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn wrong_region_is_told_from_other_errors_that_name_a_region() {
        let signed =
            "AWS4-HMAC-SHA256 Credential=k/20260101/us-east-1/s3/aws4_request, Signature=0";
        let advice = |status, code: &str, header: Option<&'static str>, region: &str| {
            let body = format!("<Error><Code>{code}</Code><Region>{region}</Region></Error>");
            let mut headers = HeaderMap::new();
            if let Some(name) = header {
                headers.insert(BUCKET_REGION, HeaderValue::from_static(name));
            }
            let fault = ServerFault::parse(status, body.as_bytes());
            let signed = HeaderValue::from_static(signed);
            WrongRegion::of(&fault, Some(&signed), &headers, body.as_bytes()).map(|it| it.advice)
        };
        for (status, code, header, region, expected) in [
            (301, "PermanentRedirect", Some("eu-1"), "", "set --region=eu-1"),
            (301, "", Some("eu-1"), "", "set --region=eu-1"),
            (400, "", Some("eu-1"), "", "set --region=eu-1"),
            (400, "IllegalLocationConstraintException", Some("me-1"), "", "set --region=me-1"),
            (400, "AuthorizationHeaderMalformed", None, "garage", "set --region=garage"),
            (301, "PermanentRedirect", Some("us-east-1"), "", "set --endpoint"),
            (301, "PermanentRedirect", Some("a; b"), "", "check --region, which is us-east-1"),
        ] {
            let advice = advice(status, code, header, region).unwrap();
            assert!(advice.contains(expected), "{status} {code}: {advice}");
        }
        assert_eq!(advice(403, "AccessDenied", Some("eu-1"), "eu-1"), None);
        assert_eq!(advice(400, "ExpiredToken", Some("eu-1"), ""), None);
        assert_eq!(advice(400, "AuthorizationHeaderMalformed", None, "us-east-1"), None);
        assert_eq!(advice(301, "", None, ""), None);
    }
}
