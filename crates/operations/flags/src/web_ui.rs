//! Validates the flags of the web UI: `--pages`, `--pages_listen`, `--public_url` and `--price`.

use std::net::{IpAddr, SocketAddr};

use bbb_trends::Prices;

use super::{error::FlagError, raw::Flags, values::WebUiMode};

/// Where the web UI is served, and to whom.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WebUiFlags {
    /// Who may open the web UI.
    pub mode: WebUiMode,
    /// A separate address. With `None`, the web UI is on the node's port.
    pub listen: Option<SocketAddr>,
    /// The scheme, host and port that people use, as a browser writes them in `Origin`.
    pub public_url: Option<String>,
    /// The prices for cost reports.
    pub prices: Option<Prices>,
}

impl WebUiFlags {
    /// `host` is the address of `--listen`, for a `--pages_listen` that gives only a port.
    pub(super) fn parse(flags: &Flags, host: IpAddr) -> Result<Self, FlagError> {
        let listen = flags.pages_listen.as_deref().map(|text| address(text, host)).transpose()?;
        if flags.pages == WebUiMode::Off && listen.is_some() {
            let what = "--pages=off serves no pages: leave out --pages_listen";
            return Err(FlagError::Contradiction(what.to_owned()));
        }
        Ok(Self {
            mode: flags.pages,
            listen,
            public_url: flags.public_url.clone(),
            prices: flags.price.clone(),
        })
    }
}

fn address(text: &str, host: IpAddr) -> Result<SocketAddr, FlagError> {
    let typed = text.trim().to_ascii_lowercase().replace("localhost:", "127.0.0.1:");
    let port_alone = typed.trim_start_matches(':').parse().map(|port| SocketAddr::new(host, port));
    let address = port_alone.or_else(|_| typed.parse()).ok().filter(|address| address.port() > 0);
    let advice = "use a port from 1 to 65535, alone or with an IP address: 8080 or 127.0.0.1:8080";
    address.ok_or_else(|| FlagError::value("pages_listen", text, advice))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::values::origin;

    #[test]
    fn public_url_becomes_an_origin() {
        assert_eq!(origin(" HTTPS://Builds.Example:443/ ").unwrap(), "https://builds.example");
        for text in ["builds.example:80", "grpc://a", "http://a/i/", "http://a?b", "http://u:p@a"] {
            assert!(origin(text).is_err(), "{text}");
        }
    }

    #[test]
    fn port_alone_takes_the_host_of_listen() {
        let parse = |text| address(text, [127, 0, 0, 2].into()).map(|address| address.to_string());
        assert_eq!(parse(":80").unwrap(), "127.0.0.2:80");
        assert_eq!(parse("Localhost:80").unwrap(), "127.0.0.1:80");
        assert!(parse("0").is_err() && parse("127.0.0.1").is_err());
    }
}
