//! Resolves a repository's final URL and builds the git settings that confine git to it. git would
//! otherwise follow redirects and resolve names itself, and so bypass the fetch policy's address
//! checks.

use std::net::{IpAddr, SocketAddr};

use base64::{Engine as _, engine::general_purpose::STANDARD};
use http::{HeaderMap, HeaderValue, Method, StatusCode, header};
use tokio::time::Instant;
use url::{Host, Url};

use super::revision::Revision;
use crate::{
    OriginClient,
    failure::{FetchStatus, UriFetchError},
    origin::{OriginResponse, Route},
    redirects::follow,
    retry::{AttemptError, Retries, status_error},
};

/// Reading of the ref advertisement stops after this many bytes.
const MAX_ADVERTISEMENT_BYTES: usize = 4 << 10;

/// A repository after redirects have been followed.
pub(super) struct Remote {
    url: Url,
    headers: HeaderMap,
    /// Whether the server speaks protocol version 2 and so can serve single commits. Otherwise the
    /// full history is fetched.
    is_v2: bool,
    object_format: &'static str,
}

impl Remote {
    /// Requests the ref advertisement (gitprotocol-http, "Discovering References"), with the usual
    /// retries until `retry_deadline`.
    pub(super) async fn discover(
        origins: &OriginClient,
        url: &Url,
        headers: HeaderMap,
        retry_deadline: Instant,
    ) -> Result<Self, UriFetchError> {
        if url.query().is_some() {
            return Err(UriFetchError::new(
                FetchStatus::Aborted,
                "a repository URL must not have a query",
            ));
        }
        let mut retries = Retries::new(url, origins.timeouts(), retry_deadline);
        loop {
            match Self::request_refs(origins, url, &headers, retry_deadline).await {
                Ok(remote) => return Ok(remote),
                Err(attempt_error) => retries.wait_for_retry(attempt_error).await?,
            }
        }
    }

    async fn request_refs(
        origins: &OriginClient,
        url: &Url,
        headers: &HeaderMap,
        retry_deadline: Instant,
    ) -> Result<Self, AttemptError> {
        let mut refs_url = url.clone();
        refs_url.set_path(&format!("{}/info/refs", url.path().trim_end_matches('/')));
        refs_url.set_query(Some("service=git-upload-pack"));
        let headers_for = |hop: &Url| {
            let is_same_origin = hop.origin() == url.origin();
            if is_same_origin { headers.clone() } else { HeaderMap::new() }
        };
        let request_headers = |hop: &Url| {
            let mut headers = headers_for(hop);
            headers.insert("git-protocol", HeaderValue::from_static("version=2"));
            headers
        };
        // There is no checksum to protect the content, so redirects must not leave TLS.
        let (mut final_url, mut response) = follow(
            origins,
            &Method::GET,
            &refs_url,
            /* has_checksum */ false,
            request_headers,
            retry_deadline,
        )
        .await?;
        if response.status() != StatusCode::OK {
            return Err(status_error(&response));
        }
        let Some(path) = final_url.path().strip_suffix("/info/refs").map(str::to_owned) else {
            return Err(AttemptError::permanent(
                FetchStatus::Aborted,
                "the server redirects to a URL that is not a repository",
            ));
        };
        let start = read_advertisement(&mut response).await?;
        final_url.set_path(&path);
        final_url.set_query(None);
        let advertises = |text: &[u8]| start.windows(text.len()).any(|window| window == text);
        let is_smart = response.header(header::CONTENT_TYPE)
            == Some("application/x-git-upload-pack-advertisement");
        if !is_smart && !is_list_of_refs(&start) {
            return Err(AttemptError::permanent(
                FetchStatus::NotFound,
                "the URL is not a git repository",
            ));
        }
        Ok(Self {
            headers: headers_for(&final_url),
            url: final_url,
            is_v2: is_smart && advertises(b"version 2\n"),
            object_format: if advertises(b"object-format=sha256") { "sha256" } else { "sha1" },
        })
    }

    /// The object format for the local repository. Fails if `revision` cannot exist in the server's
    /// format.
    pub(super) fn object_format(&self, revision: &Revision) -> Result<&'static str, UriFetchError> {
        match revision.object_format() {
            // The server's format is known only with protocol version 2.
            Some(format) if self.is_v2 && format != self.object_format => {
                let what = format!("the repository has no {format} commits");
                Err(UriFetchError::new(FetchStatus::NotFound, what))
            }
            format => Ok(format.unwrap_or(self.object_format)),
        }
    }

    /// git settings that restrict it to the permitted protocol and addresses, or to the proxy.
    pub(super) async fn settings(
        &self,
        origins: &OriginClient,
    ) -> Result<Vec<(String, String)>, UriFetchError> {
        let route =
            origins.route(&self.url).await.map_err(|error| *AttemptError::from(error).failure)?;
        let scheme = self.url.scheme();
        if scheme != "https" && !origins.is_listed(&self.url, &route) {
            let what = "git requires https, except for hosts that --fetch_allow lists";
            return Err(UriFetchError::new(FetchStatus::Denied, what));
        }
        let mut settings = vec![(format!("protocol.{scheme}.allow"), "always".to_owned())];
        let proxy = match &route {
            Route::Direct(addresses) => {
                if let Some(resolve_option) = self.resolve_option(addresses)? {
                    settings.push(("http.curloptResolve".to_owned(), resolve_option));
                }
                String::new()
            }
            Route::Proxy(proxy) => {
                let userinfo =
                    proxy.authorization.as_ref().and_then(userinfo_of).unwrap_or_default();
                format!("http://{userinfo}{}:{}", proxy.host(), proxy.port())
            }
        };
        // An empty value disables proxies, regardless of the environment.
        settings.push(("http.proxy".to_owned(), proxy));
        for (name, value) in &self.headers {
            if let Ok(value) = value.to_str() {
                settings.push(("http.extraHeader".to_owned(), format!("{name}: {value}")));
            }
        }
        Ok(settings)
    }

    /// The checked addresses in `CURLOPT_RESOLVE` syntax. The wildcard host prevents a second DNS
    /// lookup however the name is spelled. `None` if the URL has an IP address.
    fn resolve_option(&self, addresses: &[SocketAddr]) -> Result<Option<String>, UriFetchError> {
        let Some(Host::Domain(host)) = self.url.host() else { return Ok(None) };
        if addresses.is_empty() {
            return Err(UriFetchError::new(FetchStatus::Aborted, format!("{host} has no address")));
        }
        let addresses = addresses.iter().map(|address| match address.ip() {
            IpAddr::V4(v4) => v4.to_string(),
            IpAddr::V6(v6) => format!("[{v6}]"),
        });
        let port = self.url.port_or_known_default().unwrap_or_default();
        Ok(Some(format!("*:{port}:{}", addresses.collect::<Vec<_>>().join(","))))
    }

    pub(super) fn is_v2(&self) -> bool {
        self.is_v2
    }

    /// `git fetch` arguments for a revision, shallow if the server supports it.
    pub(super) fn arguments(&self, revision: &Revision) -> Vec<String> {
        self.fetch_arguments(revision, self.is_v2.then_some("--depth=1"))
    }

    /// `git fetch` arguments for a revision's history, without trees and blobs if the server
    /// supports filters.
    pub(super) fn history_arguments(&self, revision: &Revision) -> Vec<String> {
        self.fetch_arguments(revision, Some("--filter=tree:0"))
    }

    fn fetch_arguments(&self, revision: &Revision, limit: Option<&str>) -> Vec<String> {
        let fixed = ["--quiet", "--no-tags", "--no-recurse-submodules", "--no-auto-maintenance"];
        let mut arguments: Vec<String> =
            fixed.into_iter().chain(limit).map(str::to_owned).collect();
        arguments.push(self.url.to_string());
        arguments.extend(revision.refspecs(self.is_v2));
        arguments
    }
}

/// Reads the start of the ref advertisement.
async fn read_advertisement(response: &mut OriginResponse) -> Result<Vec<u8>, AttemptError> {
    let mut start = Vec::new();
    while start.len() < MAX_ADVERTISEMENT_BYTES {
        let Some(chunk) = response.next_chunk().await? else { break };
        start.extend_from_slice(&chunk[..chunk.len().min(MAX_ADVERTISEMENT_BYTES)]);
    }
    Ok(start)
}

/// Converts `Basic` credentials to the `user:password@` part of a URL.
fn userinfo_of(authorization: &HeaderValue) -> Option<String> {
    let basic = authorization.to_str().ok()?.strip_prefix("Basic ")?;
    let both = String::from_utf8(STANDARD.decode(basic).ok()?).ok()?;
    let (user, password) = both.split_once(':').unwrap_or((&both, ""));
    let encoded =
        |text| percent_encoding::utf8_percent_encode(text, percent_encoding::NON_ALPHANUMERIC);
    Some(format!("{}:{}@", encoded(user), encoded(password)))
}

/// Whether this looks like a dumb HTTP server's ref list: empty, or starting with a hash and a tab.
fn is_list_of_refs(start: &[u8]) -> bool {
    // SHA-1 has 40 hex digits, and SHA-256 has 64.
    let hash_len = start.iter().position(|byte| !byte.is_ascii_hexdigit()).unwrap_or(start.len());
    start.is_empty() || (matches!(hash_len, 40 | 64) && start.get(hash_len) == Some(&b'\t'))
}
