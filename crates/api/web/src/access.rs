//! Authenticates the visitor of a web UI request, and implements the browser defences: the `Host`
//! check against DNS rebinding, the `Origin` check against CSRF, and cookie attributes.
//!
//! `bbb-access` checks the credentials and holds the rules, for the web UI as for the API; see
//! `docs/how-to/secure.md`.

#[cfg(test)]
pub(crate) mod tests;

use std::sync::Arc;
use std::time::Duration;

use bbb_access::{Caller, Credential, Gate, Rights, may_be_rebound};
use bbb_digest::InstanceName;
use bbb_html::AccessLevel;
use bbb_rows::InstanceSet;
use bbb_store::{ActionCache, Stores};
use bbb_telemetry::Client;
use http::uri::Authority;
use http::{HeaderMap, Uri, header};

/// The caller of one request, and the pages' only way to the stores.
#[derive(Clone)]
pub(crate) struct Visitor {
    gate: Gate,
    pub(crate) caller: Caller,
    /// Why the credential that the request carried was not accepted.
    pub(crate) rejection: Option<bbb_access::Error>,
    /// For the guest of a share link: when the shared build began, if the link says so.
    pub(crate) shared_start_ms: Option<u64>,
    /// Whether the build tools on the visitor's machine must send a credential.
    pub(crate) needs_credential: bool,
}

/// How browsers reach the web UI.
#[derive(Debug, Default)]
pub struct BrowserAccess {
    /// Whether the port asks for client certificates.
    pub client_certificates: bool,
    /// Whether the port speaks TLS.
    pub tls: bool,
    /// Whether the port listens on a loopback address only.
    pub loopback: bool,
    /// The scheme, host and port under which people reach the web UI, without a trailing slash.
    pub public_url: Option<String>,
}

impl Visitor {
    /// Authenticates a request at `now`, in Unix seconds. A rejected credential gives an anonymous
    /// visitor.
    pub(crate) async fn of(gate: &Gate, headers: &HeaderMap, client: &Client, now: u64) -> Self {
        let (caller, rejection) =
            match gate.authenticator().authenticate_web_ui(headers, client, now).await {
                Ok(caller) => (caller, None),
                Err(error) => (Caller::ANONYMOUS.with_address(client.address), Some(error)),
            };
        let needs_credential = gate.needs_credential(headers, client);
        Self { gate: gate.clone(), caller, rejection, shared_start_ms: None, needs_credential }
    }

    /// The visitor who presents a share link, if its `token` opens the build with the id `build`.
    pub(crate) fn from_share_link(gate: &Gate, token: &str, build: &str, now: u64) -> Option<Self> {
        let caller = gate.authenticator().authenticate_share_link(token, build, now)?;
        let gate = gate.clone();
        Some(Self { gate, caller, rejection: None, shared_start_ms: None, needs_credential: true })
    }

    /// How much of the site the visitor may open.
    pub(crate) fn access_level(&self) -> AccessLevel {
        let credential = self.caller.credential();
        let is_signed_in =
            matches!(credential, Credential::Session(_) | Credential::TokenSession(_));
        match credential {
            Credential::ShareLink => AccessLevel::SharedBuildOnly,
            _ if self.limited_to_instances().is_some() => AccessLevel::Restricted { is_signed_in },
            _ if !self.has_right_in_all_instances(Rights::PAGES) => AccessLevel::SharedBuildOnly,
            _ if is_signed_in => AccessLevel::SignedIn,
            _ => AccessLevel::Unrestricted,
        }
    }

    /// Whether the visitor has come by a share link.
    pub(crate) fn is_guest(&self) -> bool {
        self.caller.credential() == Credential::ShareLink
    }

    pub(crate) fn is_administrator(&self) -> bool {
        self.gate.is_administrator(&self.caller)
    }

    /// Whether the visitor has `right` in all instances.
    pub(crate) fn has_right_in_all_instances(&self, right: Rights) -> bool {
        self.gate.policy().rights_everywhere(&self.caller).allows_any(right)
    }

    /// The instances whose pages the visitor may see, if those are some but not all. `None` means
    /// either all instances or none.
    pub(crate) fn limited_to_instances(&self) -> Option<InstanceSet> {
        let is_limited = self.gate.policy().rights_anywhere(&self.caller).allows_any(Rights::PAGES)
            && !self.has_right_in_all_instances(Rights::PAGES);
        Some(self.caller.identity().filter(|_| is_limited)?.instances_with(Rights::PAGES))
    }

    /// The action cache as the clients of `scope` see it.
    pub(crate) fn results_of_scope(
        &self,
        instance: &InstanceName,
        scope: &str,
    ) -> bbb_store::Result<Arc<dyn ActionCache>> {
        self.gate.results_of_scope(&self.caller, instance, scope)
    }

    /// The stores of an instance, which refuse writes. Fails with `Denied` if the visitor may not
    /// read them.
    pub(crate) fn stores(&self, instance: &InstanceName) -> bbb_store::Result<Stores> {
        self.gate.stores(&self.caller, instance)
    }

    /// Whether the visitor is the identity `owner`, given with its scope, or an administrator.
    pub(crate) fn sees_private(&self, instance: &str, owner: (&str, &str)) -> bool {
        instance
            .parse()
            .is_ok_and(|instance| self.gate.shows_private(&self.caller, &instance, owner))
    }

    /// The token of a share link that is valid until `expires`, in Unix seconds. `None` if the
    /// pages need no sign-in.
    pub(crate) fn share_link_token(&self, build: &str, expires: u64) -> Option<String> {
        self.gate.authenticator().share_link_token(&self.caller, build, expires)
    }
}

impl BrowserAccess {
    /// Whether pages that need no sign-in may be served under this host name.
    ///
    /// A web site can point its own name at 127.0.0.1 (DNS rebinding), and so read a node that
    /// relies on listening on loopback, or on the visitor being on its own machine. The configured
    /// public host is no such name. With TLS, the certificate prevents the attack. A container
    /// cannot see that its port is published only on loopback, so a public URL on loopback counts
    /// too.
    pub(crate) fn allows_host(&self, host: &Authority, is_own_machine: bool) -> bool {
        let public = self.public_url.as_ref().and_then(|url| url.parse::<Uri>().ok());
        let is_loopback =
            self.loopback || public.as_ref().and_then(Uri::host).is_some_and(is_local);
        if !(is_loopback || is_own_machine) || self.tls {
            return true;
        }
        let name = host.host().trim_end_matches('.').to_ascii_lowercase();
        !may_be_rebound(host) || public.is_some_and(|url| url.host() == Some(&name))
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
        self.base_url(host).starts_with("https:") || is_local(host.host())
    }

    /// The start of absolute links for a visitor who asked `host`.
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

/// Whether a browser reaches its own machine under this name.
pub(crate) fn is_local(host: &str) -> bool {
    ["localhost", "127.0.0.1", "[::1]"].contains(&host)
}
