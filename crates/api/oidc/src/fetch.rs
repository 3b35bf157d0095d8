//! The HTTP client for an OIDC issuer's endpoints. It requires TLS except on loopback, follows no
//! redirects, and bounds the time and size of each response.

use std::time::Duration;

use bbb_sync::with_causes;
use reqwest::{Client, Method, RequestBuilder, StatusCode, redirect};
use serde::de::DeserializeOwned;
use url::{Host, Url};

use crate::Error;

const TIMEOUT: Duration = Duration::from_secs(5);
const MAX_RESPONSE_BYTES: usize = 1 << 20;
/// How much of an error response is quoted.
const MAX_QUOTED_CHARS: usize = 200;

/// Parses an address from which keys may come: one with TLS, or on this machine.
pub fn secure_url(text: &str) -> Option<Url> {
    let url = Url::parse(text).ok()?;
    (url.scheme() == "https" || url.scheme() == "http" && is_loopback(&url)).then_some(url)
}

fn is_loopback(url: &Url) -> bool {
    match url.host() {
        Some(Host::Domain(name)) => name == "localhost",
        Some(Host::Ipv4(address)) => address.is_loopback(),
        Some(Host::Ipv6(address)) => address.is_loopback(),
        None => false,
    }
}

/// A whole response.
pub(crate) struct Response<'a> {
    url: &'a str,
    pub(crate) status: StatusCode,
    pub(crate) body: Vec<u8>,
}

/// Sends a request, which `customize` may add to, and parses the JSON of its response.
pub(crate) async fn json<T: DeserializeOwned>(
    method: Method,
    url: &str,
    customize: impl FnOnce(RequestBuilder) -> RequestBuilder,
) -> Result<T, Error> {
    send(method, url, customize).await?.json()
}

/// Like [`json`], for a caller that also reads error responses.
pub(crate) async fn send(
    method: Method,
    url: &str,
    customize: impl FnOnce(RequestBuilder) -> RequestBuilder,
) -> Result<Response<'_>, Error> {
    let broken = |error: reqwest::Error| failed(url, &with_causes(&error.without_url()));
    let parsed = secure_url(url).ok_or_else(|| failed(url, "it is no https URL"))?;
    let client = client(&parsed).map_err(broken)?;
    let mut response = customize(client.request(method, parsed)).send().await.map_err(broken)?;
    let mut body = Vec::new();
    while let Some(piece) = response.chunk().await.map_err(broken)? {
        body.extend_from_slice(&piece);
        if body.len() > MAX_RESPONSE_BYTES {
            return Err(failed(url, &format!("it has more than {MAX_RESPONSE_BYTES} bytes")));
        }
    }
    Ok(Response { url, status: response.status(), body })
}

impl Response<'_> {
    /// The body of a successful response.
    pub(crate) fn json<T: DeserializeOwned>(&self) -> Result<T, Error> {
        let Self { url, status, body } = self;
        if !status.is_success() {
            let text: String =
                String::from_utf8_lossy(body).chars().take(MAX_QUOTED_CHARS).collect();
            return Err(failed(url, &format!("{status} {text:?}")));
        }
        serde_json::from_slice(body).map_err(|error| failed(url, &error.to_string()))
    }
}

fn failed(url: &str, cause: &str) -> Error {
    Error::Unavailable(format!("cannot read {url}: {cause}"))
}

/// Requests are rare, so each has its own client.
fn client(url: &Url) -> reqwest::Result<Client> {
    bbb_outbound::http_client(url, |builder| {
        let builder = builder.timeout(TIMEOUT).redirect(redirect::Policy::none());
        if is_loopback(url) { builder.no_proxy() } else { builder }
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn plain_http_is_only_for_this_machine() {
        for url in ["https://a.example", "http://127.0.0.1:1", "http://localhost", "http://[::1]"] {
            assert!(secure_url(url).is_some(), "{url}");
        }
        for url in ["http://a.example", "http://127.0.0.1.example", "file:///a", "a.example"] {
            assert!(secure_url(url).is_none(), "{url}");
        }
    }
}
