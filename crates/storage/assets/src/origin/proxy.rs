//! Reads the proxy variables (`HTTPS_PROXY` and the like), and chooses the proxy of a URL for
//! `Origins`.

use std::collections::BTreeSet;

use http::{HeaderValue, Uri};
use hyper_util::client::proxy::matcher::Matcher;
use url::{Position, Url};

use super::error::HopError;
use crate::uri::login;

/// The proxy for each scheme.
#[derive(Default)]
pub(super) struct Proxies {
    http: Option<ProxySetting>,
    https: Option<ProxySetting>,
    /// Matches every host that `NO_PROXY` does not list.
    proxied_hosts: Option<Matcher>,
}

/// A proxy, or why its variable is invalid. An invalid proxy fails the fetch instead of being
/// bypassed.
type ProxySetting = Result<Proxy, String>;

#[derive(Clone)]
pub(crate) struct Proxy {
    pub(crate) host: String,
    pub(crate) port: u16,
    /// `Proxy-Authorization`.
    pub(crate) login: Option<HeaderValue>,
}

impl Proxies {
    /// Reads the proxy variables, uppercase first and then lowercase. An empty variable counts as
    /// unset.
    pub(super) fn from_variables(variable: impl Fn(&str) -> Option<String>) -> Self {
        let find = |name: &str| {
            let names = [name.to_owned(), name.to_ascii_lowercase()];
            let mut found = names.into_iter().filter_map(|name| Some((variable(&name)?, name)));
            found.find(|(value, _)| !value.trim().is_empty())
        };
        let setting = |name: &str| {
            let (value, name) = find(name).or_else(|| find("ALL_PROXY"))?;
            Some(Proxy::parse(value.trim()).map_err(|what| format!("{name} {what}")))
        };
        let no_proxy = find("NO_PROXY").map(|(value, _)| value).unwrap_or_default();
        // The matcher only applies `NO_PROXY`, so its proxy is a placeholder.
        let proxied_hosts = Matcher::builder().all("http://any").no(no_proxy).build();
        Self {
            http: setting("HTTP_PROXY"),
            https: setting("HTTPS_PROXY"),
            proxied_hosts: Some(proxied_hosts),
        }
    }

    /// The distinct errors of invalid variables.
    pub(super) fn errors(&self) -> BTreeSet<&str> {
        let setting = [&self.http, &self.https].into_iter().flatten();
        setting.filter_map(|setting| setting.as_ref().err().map(String::as_str)).collect()
    }

    /// The proxy for `url`, if any.
    pub(super) fn for_url(&self, url: &Url) -> Option<Result<Proxy, HopError>> {
        let setting = match url.scheme() {
            "https" => self.https.as_ref()?,
            _ => self.http.as_ref()?,
        };
        let invalid = |what: &str| {
            HopError::Permanent(format!("cannot use the proxy that the environment names: {what}"))
        };
        let Ok(target) = url[..Position::BeforePath].parse::<Uri>() else {
            return Some(Err(invalid("the URL has an invalid host")));
        };
        // Returns `None` for a host that `NO_PROXY` lists.
        self.proxied_hosts.as_ref()?.intercept(&target)?;
        Some(setting.clone().map_err(|what| invalid(&what)))
    }
}

impl Proxy {
    /// Parses `[http://][USER:PASSWORD@]HOST[:PORT]`. Errors omit the value, because it may contain
    /// a password.
    fn parse(value: &str) -> ProxySetting {
        let url = if value.contains("://") {
            Url::parse(value)
        } else {
            Url::parse(&format!("http://{value}"))
        };
        let url = url.map_err(|error| format!("is not a URL: {error}"))?;
        if url.scheme() != "http" {
            return Err(format!(
                "has the scheme {}, but only http:// proxies are supported",
                url.scheme()
            ));
        }
        let host = url.host_str().unwrap_or_default().to_owned();
        let port = url.port_or_known_default().unwrap_or(80);
        Ok(Self { host, port, login: login(&url) })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn proxies(variables: &[(&str, &str)]) -> Proxies {
        Proxies::from_variables(|name| {
            let found = variables.iter().find(|(own, _)| *own == name);
            found.map(|(_, value)| (*value).to_owned())
        })
    }

    /// The proxy for a URL, in short.
    fn proxy_for(variables: &[(&str, &str)], url: &str) -> String {
        match proxies(variables).for_url(&url.parse().unwrap()) {
            None => "none".to_owned(),
            Some(Ok(proxy)) => format!("{}:{}", proxy.host, proxy.port),
            Some(Err(error)) => bbb_sync::with_causes(&error),
        }
    }

    #[test]
    fn scheme_variables_override_all_proxy() {
        let three = [("HTTP_PROXY", "http://a:1"), ("https_proxy", "b"), ("ALL_PROXY", "c:3")];
        assert_eq!(proxy_for(&three, "http://x/"), "a:1");
        assert_eq!(proxy_for(&three, "https://x/"), "b:80");
        assert_eq!(proxy_for(&three[1..], "http://x/"), "c:3");
        assert_eq!(proxy_for(&three[..1], "https://x/"), "none");
        assert_eq!(
            proxy_for(&[("HTTP_PROXY", ""), ("all_proxy", "http://[::1]:3/")], "http://x/"),
            "[::1]:3"
        );
        assert_eq!(proxy_for(&[], "http://x/"), "none");
    }

    #[test]
    fn no_proxy_hosts_are_reached_directly() {
        let no_proxy = "corp, .net,10.0.0.0/8,::1, 192.0.2.7";
        let variables = [("all_proxy", "a:1"), ("no_proxy", no_proxy)];
        for host in ["corp", "A.CORP", "net", "x.net", "10.1.2.3", "[::1]:99", "192.0.2.7:8080"] {
            assert_eq!(proxy_for(&variables, &format!("http://{host}/")), "none", "{host}");
            assert_eq!(proxy_for(&variables, &format!("https://{host}/")), "none", "{host}");
        }
        for host in ["notcorp", "corp.org", "11.1.2.3", "[::2]", "192.0.2.8", "localhost"] {
            assert_eq!(proxy_for(&variables, &format!("http://{host}/?a=`b`")), "a:1", "{host}");
        }
        assert_eq!(proxy_for(&[("ALL_PROXY", "a:1"), ("NO_PROXY", "*")], "http://x/"), "none");
    }

    #[test]
    fn invalid_proxy_fails_instead_of_being_bypassed() {
        for (value, expected) in [
            ("socks5://me:secret@a:1080", "has the scheme socks5"),
            ("socks5h://a", "has the scheme socks5h"),
            ("https://me:secret@a", "has the scheme https"),
            ("ftp://a", "has the scheme ftp"),
            ("http://me:sec/ret@a:1", "is not a URL"),
            ("http://", "is not a URL"),
            ("a:99999", "is not a URL"),
        ] {
            let error_chain = proxy_for(&[("ALL_PROXY", value), ("NO_PROXY", "b")], "https://x/");
            assert!(
                error_chain.contains(&format!("ALL_PROXY {expected}")),
                "{value}: {error_chain}"
            );
            assert!(!error_chain.contains("sec"), "{error_chain}");
            assert_eq!(proxy_for(&[("ALL_PROXY", value), ("NO_PROXY", "x")], "https://x/"), "none");
        }
        let proxies = proxies(&[("HTTP_PROXY", "socks4://a"), ("HTTPS_PROXY", "a")]);
        assert_eq!(proxies.errors().len(), 1);
        let both = self::proxies(&[("ALL_PROXY", "socks4://a")]);
        assert_eq!(both.errors().len(), 1, "the error is listed once");
    }

    #[test]
    fn user_and_password_are_for_the_proxy() {
        let proxies = proxies(&[("HTTP_PROXY", "http://me:p%40ss@a")]);
        let Some(Ok(proxy)) = proxies.for_url(&"http://x/".parse().unwrap()) else {
            panic!("none")
        };
        let login = proxy.login.unwrap();
        assert_eq!(login, "Basic bWU6cEBzcw==");
        assert!(login.is_sensitive());
    }
}
