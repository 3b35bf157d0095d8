//! Chooses the proxy for a host from `HTTPS_PROXY` and the like.

use std::{collections::BTreeSet, net::IpAddr};

use http::{HeaderValue, Uri};
use url::Url;

use crate::{NoProxy, basic_auth_header};

/// The proxy for each scheme. An invalid one fails its requests instead of being bypassed.
#[derive(Debug, Default)]
pub struct Proxies {
    http: Option<Result<Proxy, InvalidProxy>>,
    https: Option<Result<Proxy, InvalidProxy>>,
    no_proxy: Option<NoProxy>,
    is_loopback_direct: bool,
}

/// An HTTP proxy.
#[derive(Clone, Debug)]
pub struct Proxy {
    /// `http://HOST:PORT`, without credentials.
    pub uri: Uri,
    /// The value of `Proxy-Authorization`.
    pub authorization: Option<HeaderValue>,
    /// The variable that names the proxy.
    pub variable: &'static str,
}

/// A variable that names no HTTP proxy. The message omits its value, which may hold a password.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, thiserror::Error)]
#[error("{variable} {what}; use http://[USER:PASSWORD@]HOST:PORT, or add the server to no_proxy")]
pub struct InvalidProxy {
    variable: &'static str,
    what: String,
}

/// How the proxy variables are interpreted. A node and the client commands differ, and must stay so
/// because both behaviours are released.
struct Convention {
    /// The variables for each scheme. The first that is not empty counts.
    http: &'static [&'static str],
    https: &'static [&'static str],
    default_port: u16,
    is_loopback_direct: bool,
}

/// As `reqwest` reads the variables for the node's other requests.
const NODE_CONVENTION: Convention = Convention {
    http: &["HTTP_PROXY", "http_proxy", "ALL_PROXY", "all_proxy"],
    https: &["HTTPS_PROXY", "https_proxy", "ALL_PROXY", "all_proxy"],
    default_port: 80,
    is_loopback_direct: false,
};

/// As curl reads them, except that loopback is reached directly: a proxy would connect to its own
/// `localhost`.
const CLIENT_CONVENTION: Convention = Convention {
    http: &["http_proxy", "all_proxy", "ALL_PROXY"],
    https: &["https_proxy", "HTTPS_PROXY", "all_proxy", "ALL_PROXY"],
    default_port: 1080,
    is_loopback_direct: true,
};

impl Proxies {
    /// The proxies for a node's downloads, in the environment that `variable` looks up.
    pub fn for_downloads(variable: impl Fn(&str) -> Option<String>) -> Self {
        Self::read(&NODE_CONVENTION, variable)
    }

    fn read(convention: &Convention, variable: impl Fn(&str) -> Option<String>) -> Self {
        let proxy_of = |name: &&'static str| {
            let value = variable(name).filter(|value| !value.trim().is_empty())?;
            Some(Proxy::parse(name, value.trim(), convention.default_port))
        };
        Self {
            http: convention.http.iter().find_map(proxy_of),
            https: convention.https.iter().find_map(proxy_of),
            no_proxy: NoProxy::read(&variable),
            is_loopback_direct: convention.is_loopback_direct,
        }
    }

    /// The invalid variables.
    pub fn errors(&self) -> BTreeSet<&InvalidProxy> {
        self.http.iter().chain(&self.https).filter_map(|it| it.as_ref().err()).collect()
    }

    /// The proxy for a URL with this scheme and host, if any.
    ///
    /// # Errors
    /// If the variable that applies is invalid.
    pub fn choose(&self, scheme: &str, host: &str) -> Result<Option<Proxy>, InvalidProxy> {
        let is_listed = self.no_proxy.as_ref().is_some_and(|it| it.contains(host));
        if is_listed || self.is_loopback_direct && is_loopback(host) {
            return Ok(None);
        }
        let proxy = if scheme == "https" { &self.https } else { &self.http };
        proxy.clone().transpose()
    }
}

impl Proxy {
    /// The proxy through which a client command or an external worker reaches `target`, if any.
    ///
    /// # Errors
    /// If the variable that applies is invalid.
    pub fn for_target(target: &Uri) -> Result<Option<Self>, InvalidProxy> {
        let proxies = Proxies::read(&CLIENT_CONVENTION, |name| std::env::var(name).ok());
        proxies.choose(target.scheme_str().unwrap_or_default(), target.host().unwrap_or_default())
    }

    /// The host of [`Self::uri`].
    pub fn host(&self) -> &str {
        self.uri.host().unwrap_or_default()
    }

    /// The port of [`Self::uri`].
    pub fn port(&self) -> u16 {
        self.uri.port_u16().unwrap_or_default()
    }

    /// Parses `[http://][USER:PASSWORD@]HOST[:PORT]`.
    fn parse(variable: &'static str, value: &str, default_port: u16) -> Result<Self, InvalidProxy> {
        let invalid = |what| InvalidProxy { variable, what };
        let (scheme, rest) = value.split_once("://").unwrap_or(("http", value));
        let parse_as = |scheme| {
            let url = Url::parse(&format!("{scheme}://{rest}"));
            url.map_err(|error| invalid(format!("is not a URL: {error}")))
        };
        let url = parse_as(scheme)?;
        if url.scheme() != "http" {
            return Err(invalid(format!("has the scheme {}", url.scheme())));
        }
        // `Url` drops the default port of its scheme, so only another scheme shows an explicit 80.
        let port = url.port().or(parse_as("https")?.port()).unwrap_or(default_port);
        let uri = format!("http://{}:{port}", url.host_str().unwrap_or_default()).parse();
        let uri = uri.map_err(|_| invalid("has an invalid host".to_owned()))?;
        Ok(Self { uri, authorization: basic_auth_header(&url), variable })
    }
}

fn is_loopback(host: &str) -> bool {
    let address = host.trim_matches(['[', ']']).parse::<IpAddr>();
    host.eq_ignore_ascii_case("localhost")
        || address.is_ok_and(|it| it.is_loopback() || it.is_unspecified())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// `variables` is `NAME=VALUE;…`.
    fn read(convention: &Convention, variables: &str) -> Proxies {
        Proxies::read(convention, |name| {
            let mut all = variables.split(';').filter_map(|it| it.split_once('='));
            all.find(|(own, _)| *own == name).map(|(_, value)| value.to_owned())
        })
    }

    /// The choices for a download and for a command.
    fn chosen(variables: &str, scheme: &str, host: &str) -> [String; 2] {
        [NODE_CONVENTION, CLIENT_CONVENTION].map(|it| {
            match read(&it, variables).choose(scheme, host) {
                Ok(Some(proxy)) => format!("{}:{}", proxy.host(), proxy.port()),
                Ok(None) => "direct".into(),
                Err(error) => error.to_string(),
            }
        })
    }

    #[test]
    fn each_convention_keeps_its_order_its_port_and_its_rule_for_loopback() {
        for (variables, scheme, expected) in [
            ("", "https", ["direct"; 2]),
            ("http_proxy=a:1;https_proxy=b:2;ALL_PROXY=c:3", "http", ["a:1"; 2]),
            ("http_proxy=a:1", "https", ["direct"; 2]),
            ("HTTPS_PROXY=a:80;https_proxy=;all_proxy=c:3", "https", ["a:80"; 2]),
            ("HTTP_PROXY=;all_proxy=http://[::1]:443/", "http", ["[::1]:443"; 2]),
            ("HTTPS_PROXY=a:1;https_proxy= http://b:2/ ", "https", ["a:1", "b:2"]),
            ("HTTP_PROXY=a:1;https_proxy=b:2", "http", ["a:1", "direct"]),
            ("ALL_PROXY=http://me:secret@c", "http", ["c:80", "c:1080"]),
        ] {
            assert_eq!(chosen(variables, scheme, "node"), expected, "{variables}");
        }
        for host in ["localhost", "127.0.0.1", "[::1]"] {
            assert_eq!(chosen("all_proxy=c:3", "http", host), ["c:3", "direct"], "{host}");
        }
    }

    #[test]
    fn no_proxy_means_the_same_for_downloads_and_commands() {
        let variables = "all_proxy=a:1;no_proxy=corp, .net 10.0.0.0/8;NO_PROXY=::3\t192.0.2.7";
        for scheme in ["http", "https"] {
            for host in ["corp", "A.CORP", "net", "x.net", "10.1.2.3", "[::3]", "192.0.2.7"] {
                assert_eq!(chosen(variables, scheme, host), ["direct"; 2], "{host}");
            }
            for host in ["notcorp", "corp.org", "11.1.2.3", "[::2]", "192.0.2.8"] {
                assert_eq!(chosen(variables, scheme, host), ["a:1"; 2], "{host}");
                assert_eq!(chosen("all_proxy=a:1;NO_PROXY=*", scheme, host), ["direct"; 2]);
            }
        }
    }

    #[test]
    fn an_invalid_proxy_is_an_error_without_its_password() {
        for (value, expected) in [
            ("socks5://me:secret@a:1080", "has the scheme socks5"),
            ("https://me:secret@a", "has the scheme https"),
            ("http://me:sec/ret@a:1", "is not a URL"),
            ("http://", "is not a URL"),
            ("a:99999", "is not a URL"),
            ("a b", "is not a URL"),
        ] {
            let variables = format!("ALL_PROXY={value};NO_PROXY=listed");
            for error in chosen(&variables, "https", "node") {
                assert!(error.starts_with(&format!("ALL_PROXY {expected}")), "{error}");
                assert!(!error.contains("sec"), "{error}");
            }
            assert_eq!(chosen(&variables, "https", "listed"), ["direct"; 2]);
            assert_eq!(read(&NODE_CONVENTION, &variables).errors().len(), 1);
        }
    }

    #[test]
    fn user_and_password_are_for_the_proxy() {
        let proxy = read(&NODE_CONVENTION, "HTTP_PROXY=http://me:p%40ss@a").choose("http", "node");
        let login = proxy.unwrap().unwrap().authorization.unwrap();
        assert_eq!(login, "Basic bWU6cEBzcw==");
        assert!(login.is_sensitive());
    }
}
