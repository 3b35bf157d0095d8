//! Parses the URIs of asset requests, and keeps embedded credentials out of keys, logs and errors.

use std::fmt;

use bbb_outbound::basic_auth_header;
use bbb_reapi::Invalid;
use http::HeaderValue;
use url::Url;

/// The longest URI, in bytes.
const MAX_URI_BYTES: usize = 8 << 10;

/// An asset's URI, with any credentials separated from its name.
///
/// `Display` is safe for logs and errors: it also omits the query, which may contain a signature.
#[derive(Clone, PartialEq, Eq)]
pub struct AssetUri {
    /// The form used in record keys. Web URLs are normalised and have no user, password or
    /// fragment.
    name: Box<str>,
    url: Option<Url>,
    authorization: Option<HeaderValue>,
}

impl AssetUri {
    /// Parses a URI.
    ///
    /// # Errors
    /// If it is malformed, too long or has no scheme. The error names `field`.
    pub fn parse(field: &str, original: &str) -> Result<Self, Invalid> {
        if original.len() > MAX_URI_BYTES {
            return Err(Invalid::new(field, format!("is longer than {MAX_URI_BYTES} bytes")));
        }
        if original.contains(|c: char| c.is_control() || c.is_whitespace()) {
            return Err(Invalid::new(field, "holds white space or control characters"));
        }
        if !has_scheme(original) {
            return Err(Invalid::new(field, "has no scheme"));
        }
        let scheme = original.split(':').next().unwrap_or_default();
        let is_http = ["http", "https"].iter().any(|http| scheme.eq_ignore_ascii_case(http));
        let mut url = match Url::parse(original) {
            Ok(url) => Some(url),
            Err(error) if is_http => {
                return Err(Invalid::new(field, format!("is not a URL: {error}")));
            }
            Err(_) => None,
        };
        let authorization = url.as_ref().and_then(basic_auth_header);
        if let Some(url) = &mut url {
            // These calls fail only for URLs that cannot have credentials.
            let _ = url.set_password(None);
            let _ = url.set_username("");
            url.set_fragment(None);
        }
        let name = match &url {
            Some(url) if is_http || authorization.is_some() => url.as_str(),
            _ => original,
        };
        Ok(Self { name: name.into(), authorization, url: url.filter(|_| is_http) })
    }

    /// The form used in record keys.
    pub(crate) fn name(&self) -> &str {
        &self.name
    }

    /// The URL, if the scheme is http or https.
    pub fn url(&self) -> Option<&Url> {
        self.url.as_ref()
    }

    /// The embedded user and password as an `Authorization` header value.
    pub(crate) fn authorization(&self) -> Option<&HeaderValue> {
        self.authorization.as_ref()
    }
}

fn has_scheme(text: &str) -> bool {
    text.split_once(':').is_some_and(|(scheme, _)| {
        let mut letters = scheme.bytes();
        letters.next().is_some_and(|first| first.is_ascii_alphabetic())
            && letters.all(|c| c.is_ascii_alphanumeric() || b"+.-".contains(&c))
    })
}

/// Formats a URL for logs and errors, without query or credentials.
pub(crate) fn redacted(url: &Url) -> String {
    match url.host_str() {
        Some(host) => {
            let port = url.port().map(|port| format!(":{port}")).unwrap_or_default();
            format!("{}://{host}{port}{}", url.scheme(), url.path())
        }
        None if url.cannot_be_a_base() => format!("{}:", url.scheme()),
        None => url.as_str().split('?').next().unwrap_or_default().to_owned(),
    }
}

impl fmt::Display for AssetUri {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.url {
            Some(url) => f.write_str(&redacted(url)),
            None => f.write_str(self.name.split('?').next().unwrap_or_default()),
        }
    }
}

impl fmt::Debug for AssetUri {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "AssetUri({self})")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(text: &str) -> AssetUri {
        AssetUri::parse("uris[0]", text).unwrap()
    }

    #[test]
    fn names_are_normalised_and_omit_credentials() {
        let uri = parse("HTTPS://me:p%40ss@Example.COM:443/a/../b?sig=1#part");
        assert_eq!(uri.name(), "https://example.com/b?sig=1");
        assert_eq!(uri.to_string(), "https://example.com/b");
        assert_eq!(format!("{uri:?}"), "AssetUri(https://example.com/b)");
        let authorization = uri.authorization().unwrap();
        assert_eq!(authorization.to_str().unwrap(), "Basic bWU6cEBzcw==");
        assert!(authorization.is_sensitive());
    }

    #[test]
    fn accepts_non_http_uris_as_names() {
        for text in ["urn:fdc:buildstream.build:2020:artifact:a/b/c", "oci://host/image", "x:"] {
            let uri = parse(text);
            assert_eq!((uri.name(), uri.url()), (text, None));
        }
    }

    #[test]
    fn rejects_malformed_uris() {
        let long = format!("http://host/{}", "a".repeat(MAX_URI_BYTES));
        for text in
            ["", "no scheme", "/a/b", "1x:a", "http://", "http://a b/", "http://a:99999/", &long]
        {
            let refused = AssetUri::parse("uris[3]", text);
            assert_eq!(refused.unwrap_err().field, "uris[3]", "{text}");
        }
    }
}
