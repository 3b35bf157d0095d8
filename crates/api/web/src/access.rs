//! Who may open a page. The rule is that of the API; see `docs/security.md`.
//!
//! Client certificates are checked in the TLS handshake, before a request gets here. Browsers cannot
//! send `--required_header`, so they exchange its value for a token in a cookie. Tokens are signed
//! with a key derived from that value: every node accepts them, and none stores them.

#[cfg(test)]
mod tests;

use std::net::IpAddr;
use std::time::Duration;

use bbb_html::Reader;
use http::uri::Authority;
use http::{HeaderMap, Uri, header};

pub(crate) const SESSION_COOKIE: &str = "bbb_session";
pub(crate) const SHARE_COOKIE: &str = "bbb_share";

/// How a node's pages are protected.
#[derive(Debug, Default)]
pub struct Access {
    /// The header that readers must know.
    pub secret: Option<Secret>,
    /// Whether the port asks for client certificates.
    pub client_certificates: bool,
    /// Whether the port speaks TLS.
    pub tls: bool,
    /// Whether the port listens on a loopback address only.
    pub loopback: bool,
    /// The scheme, host and port under which people reach the pages, without a trailing slash.
    pub public_url: Option<String>,
}

/// The headers that open the pages.
pub struct Secret {
    /// Never empty. Each has a name and the key derived from its value. Comparing a `blake3::Hash` takes constant time.
    headers: Vec<(String, blake3::Hash)>,
}

/// One of the header values. A token is signed with the value that its holder knows, and ends with that value.
#[derive(Clone, Copy)]
pub(crate) struct Key<'a>(&'a blake3::Hash);

/// What a token opens.
#[derive(Clone, Copy)]
pub(crate) enum Grant<'a> {
    Session,
    Build(&'a str),
}

impl Access {
    /// How much the sender of these headers may open at `now`, in Unix seconds.
    pub(crate) fn reader(&self, headers: &HeaderMap, now: u64) -> Reader {
        let Some(secret) = &self.secret else { return Reader::Member };
        if secret.key_in_headers(headers).is_some() {
            Reader::Member
        } else if secret.key_of_session(headers, now).is_some() {
            Reader::SignedIn
        } else {
            Reader::Guest
        }
    }

    /// Whether the pages may be served under this host name.
    ///
    /// A web site can point its own name at 127.0.0.1 (DNS rebinding), and so read a node that
    /// relies on listening on loopback. It can do that only with a name from the public DNS.
    pub(crate) fn allows_host(&self, host: &Authority) -> bool {
        if !self.loopback || self.tls || self.secret.is_some() {
            return true;
        }
        let name = host.host().trim_end_matches('.').to_ascii_lowercase();
        let public = self.public_url.as_ref().and_then(|url| url.parse::<Uri>().ok());
        !name.contains('.')
            || name.ends_with(".localhost")
            || name.trim_matches(['[', ']']).parse::<IpAddr>().is_ok()
            || public.is_some_and(|url| url.host() == Some(&name))
    }

    /// Whether a form was sent by one of these pages, or by a program that is no browser.
    pub(crate) fn allows_origin(&self, headers: &HeaderMap, host: &Authority) -> bool {
        let Some(origin) = headers.get(header::ORIGIN) else { return true };
        let origin = origin.to_str().unwrap_or_default();
        self.public_url.as_deref() == Some(origin)
            || origin.split_once("://").is_some_and(|(_, authority)| host == authority)
    }

    /// Whether browsers treat pages from `host` as a secure context: HTTPS, or their own machine.
    pub(crate) fn is_secure_context(&self, host: &Authority) -> bool {
        self.base_url(host).starts_with("https:")
            || ["localhost", "127.0.0.1", "[::1]"].contains(&host.host())
    }

    /// The start of absolute links for a reader who asked `host`.
    pub(crate) fn base_url(&self, host: &Authority) -> String {
        let scheme = if self.tls { "https" } else { "http" };
        self.public_url.clone().unwrap_or_else(|| format!("{scheme}://{host}"))
    }

    /// The value of a `Set-Cookie` header.
    ///
    /// With `SameSite=Strict`, every link from a CI log or a chat would lead to the sign-in form.
    /// `Lax` is enough, because no GET request changes anything.
    pub(crate) fn cookie(&self, name: &str, value: &str, lifetime: Duration) -> String {
        let proxied = self.public_url.as_ref().is_some_and(|url| url.starts_with("https:"));
        let secure = if self.tls || proxied { "; Secure" } else { "" };
        let seconds = lifetime.as_secs();
        format!("{name}={value}; Max-Age={seconds}; Path=/; HttpOnly; SameSite=Lax{secure}")
    }
}

impl Secret {
    /// The header `name` with `value`.
    pub fn new(name: &str, value: &str) -> Self {
        Self { headers: Vec::new() }.or(name, value)
    }

    /// Accepts another header too.
    #[must_use]
    pub fn or(mut self, name: &str, value: &str) -> Self {
        self.headers.push((name.to_owned(), derive_key(value.as_bytes())));
        self
    }

    /// The name that messages mention.
    pub(crate) fn header_name(&self) -> &str {
        &self.headers[0].0
    }

    /// The value that a person typed, alone or as `name=value` or `name: value`, if it is valid.
    pub(crate) fn key_typed(&self, typed: &str) -> Option<Key<'_>> {
        let after_name = typed.split_once(['=', ':']).map_or(typed, |(_, value)| value);
        let typed = [typed, after_name].map(|text| derive_key(text.trim().as_bytes()));
        self.keys().find(|key| typed.contains(key.0))
    }

    /// The value that admits the sender of `headers`.
    pub(crate) fn key_of(&self, headers: &HeaderMap, now: u64) -> Option<Key<'_>> {
        self.key_in_headers(headers).or_else(|| self.key_of_session(headers, now))
    }

    pub(crate) fn accepts(&self, token: &str, grant: Grant<'_>, now: u64) -> bool {
        self.keys().any(|key| key.accepts(token, grant, now))
    }

    fn key_in_headers(&self, headers: &HeaderMap) -> Option<Key<'_>> {
        let is_sent = |(name, key): &&(String, blake3::Hash)| {
            headers.get_all(name).iter().any(|value| derive_key(value.as_bytes()) == *key)
        };
        self.headers.iter().find(is_sent).map(|(_, key)| Key(key))
    }

    fn key_of_session(&self, headers: &HeaderMap, now: u64) -> Option<Key<'_>> {
        let tokens = || cookies(headers, SESSION_COOKIE);
        self.keys().find(|key| tokens().any(|token| key.accepts(token, Grant::Session, now)))
    }

    fn keys(&self) -> impl Iterator<Item = Key<'_>> {
        self.headers.iter().map(|(_, key)| Key(key))
    }
}

impl Key<'_> {
    /// A token that is valid until `expires`, in Unix seconds.
    pub(crate) fn issue(self, grant: Grant<'_>, expires: u64) -> String {
        format!("{expires}-{}", self.sign(grant, expires))
    }

    fn accepts(self, token: &str, grant: Grant<'_>, now: u64) -> bool {
        let Some((expires, signature)) = token.split_once('-') else { return false };
        let Ok(expires) = expires.parse() else { return false };
        let signature = blake3::Hash::from_hex(signature);
        now < expires && signature.is_ok_and(|signature| signature == self.sign(grant, expires))
    }

    fn sign(self, grant: Grant<'_>, expires: u64) -> blake3::Hash {
        let message = match grant {
            Grant::Session => format!("{expires} session"),
            Grant::Build(id) => format!("{expires} build {id}"),
        };
        blake3::keyed_hash(self.0.as_bytes(), message.as_bytes())
    }
}

impl std::fmt::Debug for Secret {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(out, "{}=...", self.header_name())
    }
}

/// The values of the cookies called `name`. One cookie may hold several, separated by dots.
pub(crate) fn cookies<'a>(headers: &'a HeaderMap, name: &'a str) -> impl Iterator<Item = &'a str> {
    let lines = headers.get_all(header::COOKIE).into_iter();
    let pairs = lines.flat_map(|line| line.as_bytes().split(|&byte| byte == b';'));
    let pairs = pairs.filter_map(|pair| str::from_utf8(pair).ok()?.trim().split_once('='));
    pairs.filter(move |(key, _)| *key == name).flat_map(|(_, values)| values.split('.'))
}

fn derive_key(value: &[u8]) -> blake3::Hash {
    blake3::derive_key("buildbuildbuild pages v1 tokens", value).into()
}
