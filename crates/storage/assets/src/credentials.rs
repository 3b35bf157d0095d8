//! The HTTP headers that a client supplies for a fetch, through qualifiers or a URL's userinfo.
//! Most are credentials, so their values are never displayed, logged or stored.

use std::fmt;

use bbb_digest::{Digest, Function};
use bbb_reapi::Invalid;
use http::{HeaderMap, HeaderName, HeaderValue, header};
use serde_json::Value;

use crate::AssetUri;

/// The maximum number of headers per request.
const MAX_HEADERS: usize = 256;

/// Headers that clients may not set, because the server controls framing, resumption and
/// revalidation.
const RESERVED_HEADERS: [HeaderName; 17] = [
    header::ACCEPT_ENCODING,
    header::CONNECTION,
    header::CONTENT_LENGTH,
    header::EXPECT,
    header::HOST,
    header::IF_MATCH,
    header::IF_MODIFIED_SINCE,
    header::IF_NONE_MATCH,
    header::IF_RANGE,
    header::IF_UNMODIFIED_SINCE,
    header::PROXY_AUTHENTICATE,
    header::PROXY_AUTHORIZATION,
    header::RANGE,
    header::TE,
    header::TRAILER,
    header::TRANSFER_ENCODING,
    header::UPGRADE,
];

/// The headers for the URIs of one request.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct Credentials {
    /// Headers for every URI.
    for_all_uris: Vec<(HeaderName, HeaderValue)>,
    /// Headers for one URI, by index. They override `for_all_uris`.
    for_one_uri: Vec<(usize, HeaderName, HeaderValue)>,
}

impl Credentials {
    pub(crate) fn add_for_all(
        &mut self,
        field: &str,
        name: &str,
        value: &str,
    ) -> Result<(), Invalid> {
        let (name, value) = header(field, name, value)?;
        self.for_all_uris.push((name, value));
        self.check_count(field)
    }

    /// `http_header_url:INDEX:NAME`.
    pub(crate) fn add_for_one(
        &mut self,
        field: &str,
        index_and_name: &str,
        value: &str,
        uris: usize,
    ) -> Result<(), Invalid> {
        let split = index_and_name.split_once(':');
        let index = split.and_then(|(index, name)| Some((index.parse::<usize>().ok()?, name)));
        let Some((index, name)) = index.filter(|(index, _)| *index < uris) else {
            let what = "is not http_header_url:INDEX:NAME with a valid URI index";
            return Err(Invalid::new(field, what));
        };
        let (name, value) = header(field, name, value)?;
        self.for_one_uri.push((index, name, value));
        self.check_count(field)
    }

    /// `bazel.auth_headers`: a JSON object that maps URLs to objects of headers.
    pub(crate) fn add_by_url(
        &mut self,
        field: &str,
        json: &str,
        uris: &[AssetUri],
    ) -> Result<(), Invalid> {
        let what = "is not a JSON object that maps URLs to header objects";
        let invalid = || Invalid::new(field, what);
        // Discard the parser's error, which could quote a secret.
        let by_url: Value = serde_json::from_str(json).map_err(|_| invalid())?;
        for (url, headers) in by_url.as_object().ok_or_else(invalid)? {
            let url = AssetUri::parse(field, url)?;
            let headers = headers.as_object().ok_or_else(invalid)?;
            for (name, value) in headers {
                let (name, value) = header(field, name, value.as_str().ok_or_else(invalid)?)?;
                let same = |(_, uri): &(usize, &AssetUri)| uri.name() == url.name();
                for (index, _) in uris.iter().enumerate().filter(same) {
                    self.for_one_uri.push((index, name.clone(), value.clone()));
                }
                self.check_count(field)?;
            }
        }
        Ok(())
    }

    /// Adds the credentials embedded in URIs, unless an `Authorization` header is already set.
    pub(crate) fn add_userinfo(&mut self, uris: &[AssetUri]) {
        for (index, uri) in uris.iter().enumerate() {
            if let Some(authorization) = uri.authorization()
                && !self.headers(index).contains_key(header::AUTHORIZATION)
            {
                self.for_one_uri.push((index, header::AUTHORIZATION, authorization.clone()));
            }
        }
    }

    fn check_count(&self, field: &str) -> Result<(), Invalid> {
        if self.for_all_uris.len() + self.for_one_uri.len() > MAX_HEADERS {
            Err(Invalid::new(field, format!("exceeds the limit of {MAX_HEADERS} headers")))
        } else {
            Ok(())
        }
    }

    /// Whether there are no headers.
    pub fn is_empty(&self) -> bool {
        self.for_all_uris.is_empty() && self.for_one_uri.is_empty()
    }

    /// The headers for the URI of this index.
    pub(crate) fn headers(&self, index: usize) -> HeaderMap {
        let mut headers = HeaderMap::new();
        for (name, value) in &self.for_all_uris {
            headers.insert(name, value.clone());
        }
        for (_, name, value) in self.for_one_uri.iter().filter(|(uri, ..)| *uri == index) {
            headers.insert(name, value.clone());
        }
        headers
    }

    /// A hash that distinguishes sets of credentials without revealing them. Never persisted.
    pub(crate) fn fingerprint(&self) -> Digest {
        let mut bytes = Vec::new();
        let mut add = |index: u64, name: &HeaderName, value: &HeaderValue| {
            bytes.extend_from_slice(&index.to_le_bytes());
            for part in [name.as_str().as_bytes(), value.as_bytes()] {
                bytes.extend_from_slice(&(part.len() as u64).to_le_bytes());
                bytes.extend_from_slice(part);
            }
        };
        self.for_all_uris.iter().for_each(|(name, value)| add(u64::MAX, name, value));
        self.for_one_uri.iter().for_each(|(index, name, value)| add(*index as u64, name, value));
        Digest::of(Function::Sha256, &bytes)
    }
}

/// Validates a header. Errors never include its value.
fn header(field: &str, name: &str, value: &str) -> Result<(HeaderName, HeaderValue), Invalid> {
    let name: HeaderName =
        name.parse().map_err(|_| Invalid::new(field, "has an invalid header name"))?;
    if RESERVED_HEADERS.contains(&name) {
        return Err(Invalid::new(
            field,
            format!("sets the header {name}, which clients may not set"),
        ));
    }
    let value = HeaderValue::from_bytes(value.as_bytes());
    let mut value =
        value.map_err(|_| Invalid::new(field, format!("has an invalid value for {name}")))?;
    value.set_sensitive(true);
    Ok((name, value))
}

impl fmt::Debug for Credentials {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Credentials({} headers)", self.for_all_uris.len() + self.for_one_uri.len())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn uris() -> Vec<AssetUri> {
        ["https://a/x", "https://me:pw@b/y", "https://c/z"]
            .map(|uri| AssetUri::parse("uris", uri).unwrap())
            .into()
    }

    #[test]
    fn per_url_headers_override_global_headers() {
        let mut credentials = Credentials::default();
        credentials.add_for_all("q", "X-Token", "all").unwrap();
        credentials.add_for_one("q", "2:x-token", "third", 3).unwrap();
        let json =
            r#"{"https://a/x": {"Authorization": "Basic xyz"}, "https://other/": {"a": "b"}}"#;
        credentials.add_by_url("q", json, &uris()).unwrap();
        credentials.add_userinfo(&uris());
        let value_of = |index: usize, name: &str| {
            credentials.headers(index).get(name).map(|value| value.to_str().unwrap().to_owned())
        };
        assert_eq!(value_of(0, "x-token").unwrap(), "all");
        assert_eq!(value_of(0, "authorization").unwrap(), "Basic xyz");
        assert_eq!(value_of(1, "authorization").unwrap(), "Basic bWU6cHc=");
        assert_eq!(value_of(2, "x-token").unwrap(), "third");
        assert_eq!((value_of(2, "authorization"), value_of(2, "a")), (None, None));
    }

    #[test]
    fn a_header_value_need_not_be_ascii() {
        let mut credentials = Credentials::default();
        credentials.add_for_all("q", "X-Token", "clé").unwrap();
        assert_eq!(credentials.headers(0)["x-token"].as_bytes(), "clé".as_bytes());
    }

    #[test]
    fn debug_output_and_errors_hide_header_values() {
        let mut credentials = Credentials::default();
        credentials.add_for_all("q", "X-Token", "secret").unwrap();
        assert_eq!(format!("{credentials:?}"), "Credentials(1 headers)");
        assert!(!format!("{:?}", credentials.headers(0)).contains("secret"));
        let bad = credentials.add_for_all("q", "X-Token", "secret\r\nHost: x").unwrap_err();
        assert!(!bad.to_string().contains("secret"), "{bad}");
        let bad = credentials.add_by_url("q", r#"{"https://a/x": "secret"#, &uris()).unwrap_err();
        assert!(!bad.to_string().contains("secret"), "{bad}");
    }

    #[test]
    fn rejects_reserved_and_malformed_headers() {
        let mut credentials = Credentials::default();
        for name in ["Host", "range", "Content-Length", "Transfer-Encoding", "bad name", ""] {
            assert!(credentials.add_for_all("q", name, "x").is_err(), "{name}");
        }
        for name in ["3:a", "x:a", "1", "-1:a", "0:"] {
            assert!(credentials.add_for_one("q", name, "x", 3).is_err(), "{name}");
        }
        for json in ["", "[]", "{\"https://a/x\": []}", "{\"https://a/x\": {\"a\": 1}}"] {
            assert!(credentials.add_by_url("q", json, &uris()).is_err(), "{json}");
        }
        assert!(credentials.is_empty());
    }
}
