//! Parses `NO_PROXY` and `no_proxy`, and decides whether a host is reached without a proxy.

use hyper_util::client::proxy::matcher::Matcher;

/// The domains, addresses and networks of both `NO_PROXY` and `no_proxy`. Commas or white space
/// separate them, and `*` stands for all hosts.
#[derive(Debug)]
pub struct NoProxy(Matcher);

impl NoProxy {
    /// All hosts in the syntax of `hyper-util` and `reqwest`, whose `*` matches only names, so that
    /// IP addresses need the two networks.
    pub const ALL_HOSTS: &str = "*,0.0.0.0/0,::/0";

    /// Returns `None` if the variables of this process list nothing.
    pub fn from_env() -> Option<Self> {
        Self::read(|name| std::env::var(name).ok())
    }

    pub(crate) fn read(variable: impl Fn(&str) -> Option<String>) -> Option<Self> {
        let both = ["NO_PROXY", "no_proxy"].map(|name| variable(name).unwrap_or_default());
        let items = both.iter().flat_map(|list| list.split(',')).flat_map(str::split_whitespace);
        let items: Vec<_> = items.map(|it| if it == "*" { Self::ALL_HOSTS } else { it }).collect();
        // The matcher only applies the list, so its proxy is a placeholder.
        let matcher = Matcher::builder().all("http://any").no(items.join(","));
        (!items.is_empty()).then(|| Self(matcher.build_lossy()))
    }

    /// Whether the host of a URL is listed.
    pub fn contains(&self, host: &str) -> bool {
        format!("http://{host}").parse().is_ok_and(|uri| self.0.intercept(&uri).is_none())
    }
}
