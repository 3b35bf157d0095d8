//! An HTTP layer below `object_store` that parses S3 error codes. `connect.rs` installs it.
//!
//! `object_store` classifies errors by HTTP status alone and does not always expose even that. But
//! a missing bucket must not look like a missing object, nor a full bucket like a server fault.

use std::fmt;

use async_trait::async_trait;
use http::{HeaderValue, Method, header::CONTENT_LENGTH};
use object_store::{
    Certificate, ClientOptions,
    client::{
        HttpClient, HttpConnector, HttpError, HttpErrorKind, HttpRequest, HttpResponse,
        HttpService, ReqwestConnector,
    },
};

/// How much of an error's body is parsed.
const MAX_ERROR_BYTES: usize = 16 << 10;

/// The start of an error in an XML body.
const ERROR_TAG: &[u8] = b"<Error";

/// An S3 error response.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the server answers {status} {code} {message}")]
pub(crate) struct ServerFault {
    /// The HTTP status.
    pub(crate) status: u16,
    /// The S3 error code; empty if there is none.
    pub(crate) code: String,
    /// The human-readable message.
    pub(crate) message: String,
}

impl ServerFault {
    /// Whether a proxy may have given up on the request while the server still works on it.
    pub(super) fn is_from_gateway(&self) -> bool {
        matches!(self.status, 502 | 504) || self.code.is_empty()
    }
}

/// The default HTTP connector, with parsing of error responses.
#[derive(Clone, Debug)]
pub(super) struct Wire {
    /// Certificate authorities to trust besides the system's.
    pub(super) authorities: Vec<Certificate>,
}

impl HttpConnector for Wire {
    fn connect(&self, options: &ClientOptions) -> object_store::Result<HttpClient> {
        // Fails harmlessly if a provider is already installed.
        let _ = rustls::crypto::ring::default_provider().install_default();
        let authorities = self.authorities.iter().cloned();
        let options = authorities.fold(options.clone(), ClientOptions::with_root_certificate);
        Ok(HttpClient::new(Service(ReqwestConnector::default().connect(&options)?)))
    }
}

#[derive(Debug)]
struct Service(HttpClient);

#[async_trait]
impl HttpService for Service {
    async fn call(&self, mut request: HttpRequest) -> Result<HttpResponse, HttpError> {
        // The HTTP client leaves out the length of an empty body, as in a copy. Google Cloud Storage then answers 411.
        // Not `is_empty`: `object_store` 0.14 has it inverted for the body of an upload.
        if matches!(*request.method(), Method::PUT | Method::POST)
            && request.body().content_length() == 0
        {
            request.headers_mut().insert(CONTENT_LENGTH, HeaderValue::from(0));
        }
        let is_head = request.method().as_str() == "HEAD";
        // Copies, bulk deletes and completions of multipart uploads can report errors under status 200.
        let may_fail_late = request.method().as_str() == "POST"
            || request.headers().contains_key("x-amz-copy-source");
        let response = self.0.execute(request).await?;
        let status = response.status().as_u16();
        let is_success = status < 300;
        // The library interprets these answers correctly.
        if is_success && !may_fail_late || matches!(status, 304 | 412) || status == 404 && is_head {
            return Ok(response);
        }
        let (parts, body) = response.into_parts();
        let body = body.bytes().await;
        // An error status stands even if its body is interrupted.
        let body = if is_success { body? } else { body.unwrap_or_default() };
        let start = body.windows(ERROR_TAG.len()).position(|window| window == ERROR_TAG);
        if is_success && start.is_none() {
            return Ok(HttpResponse::from_parts(parts, Vec::from(body).into()));
        }
        let error = &body[start.unwrap_or(0)..];
        let text = String::from_utf8_lossy(&error[..error.len().min(MAX_ERROR_BYTES)]);
        let code = element(&text, "Code").unwrap_or_default().to_owned();
        let is_missing_object =
            status == 404 && matches!(code.as_str(), "" | "NoSuchKey" | "NoSuchVersion");
        // The library turns these into `NotFound` and `AlreadyExists`. `OperationAborted` is a conflict to retry.
        if is_missing_object || status == 409 && code != "OperationAborted" {
            return Ok(HttpResponse::from_parts(parts, Vec::from(body).into()));
        }
        let message = element(&text, "Message").unwrap_or_default().to_owned();
        let fault = ServerFault { status, code, message };
        Err(HttpError::new(HttpErrorKind::Unknown, fault))
    }
}

/// The text of the first XML element with this name.
fn element<'a>(xml: &'a str, name: &str) -> Option<&'a str> {
    let (_, rest) = xml.split_once(&format!("<{name}>"))?;
    let (text, _) = rest.split_once(&format!("</{name}>"))?;
    Some(text.trim())
}

impl fmt::Display for Wire {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("wire")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn elements_are_found_in_errors() {
        let xml = "<?xml version=\"1.0\"?><Error><Code>SlowDown</Code><Message>Please\n</Message></Error>";
        assert_eq!(element(xml, "Code"), Some("SlowDown"));
        assert_eq!(element(xml, "Message"), Some("Please"));
        assert_eq!(element(xml, "Resource"), None);
        assert_eq!(element("<Code>cut", "Code"), None);
    }
}
