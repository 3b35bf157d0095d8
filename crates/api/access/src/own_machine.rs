//! Decides whether a request counts as one of the node's own machine. The port has judged the
//! connection, and this module looks for signs that a program there acts for somebody else.

use std::net::IpAddr;

use bbb_telemetry::Client;
use http::{HeaderMap, HeaderName, header, uri::Authority};

/// The command with which the owner of a node without any setting for access lets others in.
pub const INVITE_COMMAND: &str = "buildbuildbuild token create dev/NAME --invitation";

/// The headers by which proxies mark a request: those of RFC 9110 and RFC 7239, and their older
/// equivalents.
static PROXY_HEADERS: [HeaderName; 6] = [
    header::VIA,
    header::FORWARDED,
    HeaderName::from_static("x-forwarded-for"),
    HeaderName::from_static("x-forwarded-host"),
    HeaderName::from_static("x-forwarded-proto"),
    HeaderName::from_static("x-real-ip"),
];

/// Whether the request comes from this machine, and not through a proxy there.
pub(crate) fn is_direct(headers: &HeaderMap, client: &Client) -> bool {
    client.is_own_machine && !PROXY_HEADERS.iter().any(|name| headers.contains_key(name))
}

/// Whether a browser has sent the request, possibly for a foreign web site.
pub(crate) fn may_be_of_web_site(headers: &HeaderMap) -> bool {
    let agent = headers.get(header::USER_AGENT);
    let is_browser = headers.contains_key(header::ORIGIN)
        || agent.is_some_and(|agent| agent.as_bytes().starts_with(b"Mozilla/"));
    let is_foreign = |host: &[u8]| {
        Authority::try_from(host).ok().is_none_or(|authority| may_be_rebound(&authority))
    };
    is_browser && headers.get(header::HOST).is_some_and(|host| is_foreign(host.as_bytes()))
}

/// Whether a web site can have this name, and so point it at a node (DNS rebinding). That takes a
/// name from the public DNS, which excludes names without a dot, `*.localhost` and IP addresses.
pub fn may_be_rebound(host: &Authority) -> bool {
    let name = host.host().trim_end_matches('.').to_ascii_lowercase();
    name.contains('.')
        && !name.ends_with(".localhost")
        && name.trim_matches(['[', ']']).parse::<IpAddr>().is_err()
}
