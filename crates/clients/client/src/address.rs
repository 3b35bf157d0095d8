//! Parses a server's address from a web UI link or from a Bazel flag such as `--remote_cache`.
//! Client commands infer their server from these, and compare addresses before they send
//! credentials.

use std::fmt;

use url::Url;

/// A host in lower case, with its port and whether it is reached with TLS.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Address {
    pub(crate) host: String,
    pub(crate) port: u16,
    pub(crate) is_tls: bool,
}

impl Address {
    /// The server of a link to a page. `None` if `text` is not an HTTP or HTTPS link.
    ///
    /// # Errors
    /// If it begins like a link but has no valid host and port.
    pub(crate) fn of_link(text: &str) -> anyhow::Result<Option<Self>> {
        let link = text.trim().to_ascii_lowercase();
        if !link.starts_with("http://") && !link.starts_with("https://") {
            return Ok(None);
        }
        let address = link.parse().ok().as_ref().and_then(Self::of_url);
        anyhow::ensure!(address.is_some(), "the link has no valid host and port");
        Ok(address)
    }

    /// The value of a flag such as `--remote_cache`, by Bazel's rules: TLS unless the scheme says
    /// otherwise, and port 443 or 80 unless the value has one. `None` for a Unix socket, and for an
    /// HTTP cache below a path, such as a bucket.
    pub(crate) fn of_bazel_flag(value: &str) -> Option<Self> {
        let scheme = if value.contains("://") { "" } else { "grpcs://" };
        let url: Url = format!("{scheme}{value}").parse().ok()?;
        Self::of_url(&url).filter(|_| matches!(url.path(), "" | "/"))
    }

    /// Whether both addresses name the same server. `localhost` equals `127.0.0.1`.
    pub(crate) fn is_same(&self, other: &Self) -> bool {
        let is_local = |it: &Self| matches!(&*it.host, "localhost" | "127.0.0.1");
        (self.port, self.is_tls) == (other.port, other.is_tls)
            && (self.host == other.host || (is_local(self) && is_local(other)))
    }

    fn of_url(url: &Url) -> Option<Self> {
        let is_tls = match url.scheme() {
            "grpc" | "http" => false,
            "grpcs" | "https" => true,
            _ => return None,
        };
        let port = url.port().unwrap_or(if is_tls { 443 } else { 80 });
        Some(Self { host: url.host_str()?.to_ascii_lowercase(), port, is_tls })
    }
}

/// The value for `--server`.
impl fmt::Display for Address {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}://{}:{}", if self.is_tls { "grpcs" } else { "grpc" }, self.host, self.port)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_link_names_the_server_that_a_browser_would_ask() {
        for (text, expected) in [
            (" HTTPS://Node/i/abc\n", Some("grpcs://node:443")),
            ("http://node/i/abc", Some("grpc://node:80")),
            ("http://[::1]:1234/i/abc?x=http://other", Some("grpc://[::1]:1234")),
            ("https://node@other/i/abc", Some("grpcs://other:443")),
            ("@repo//http:main", None),
            ("abc", None),
        ] {
            let address = Address::of_link(text).unwrap().map(|it| it.to_string());
            assert_eq!(address.as_deref(), expected, "{text}");
        }
        assert!(Address::of_link("http://node:port/i/abc").is_err());
    }

    #[test]
    fn a_flag_of_bazel_has_its_defaults() {
        for (value, expected) in [
            ("node", Some("grpcs://node:443")),
            ("node:1234", Some("grpcs://node:1234")),
            ("grpc://NODE", Some("grpc://node:80")),
            ("https://user:secret@node/", Some("grpcs://node:443")),
            ("https://storage.example/bucket", None),
            ("unix:/run/cache", None),
        ] {
            let address = Address::of_bazel_flag(value).map(|it| it.to_string());
            assert_eq!(address.as_deref(), expected, "{value}");
        }
    }
}
