//! Turns the credentials of a request into a `Caller`, and issues the tokens of sessions and share
//! links.
//!
//! A request is first compared with the headers that flags such as `--required_header` configure.
//! `apply_policy` then checks its tokens and its certificate, and gives the caller an identity.
//!
//! Client certificates are verified earlier, in the port's TLS handshake. Times are in Unix
//! seconds.

mod choice;
mod sessions;

use std::{
    fmt,
    sync::{Arc, LazyLock},
    time::Duration,
};

use bbb_digest::InstanceName;
use bbb_reapi::TICKET_HEADER;
use bbb_telemetry::Client;
use http::{HeaderMap, header};
use subtle::ConstantTimeEq as _;

use crate::{
    Error,
    caller::{Caller, Credential, Interface, KnownHeader},
    entries::TokenHash,
    header::RequiredHeader,
    identities::Identities,
    own_machine,
    policy_file::{Tokenless, built_in::Proof},
    rules::{AccessRules, PolicySource},
    signed_token::{SigningKey, TokenPurpose},
    ticket::Ticket,
    token_headers,
};

/// The name of the cookie that holds a session's token.
pub const SESSION_COOKIE: &str = "bbb_session";

/// The token of all calls of `run` whose callers have no name. Only this process knows it,
/// so its worker takes it from here and not from the accepting node.
pub static LOCAL_RUNNER_TOKEN: LazyLock<String> = LazyLock::new(crate::entries::new_token);

/// Authenticates requests. The [`Gate`](crate::Gate) authorizes them.
#[derive(Debug)]
pub struct Authenticator {
    /// The headers of writers come first, so a request with several gets the most rights.
    secrets: Vec<SharedSecret>,
    pub(crate) identities: Arc<Identities>,
}

/// A configured header, and the key that signs the tokens of those who know its value.
struct SharedSecret {
    id: KnownHeader,
    header: RequiredHeader,
    key: SigningKey,
    hash: TokenHash,
}

impl Authenticator {
    /// Knows only the flags in `rules`, and no stored token.
    pub fn of_flags(rules: AccessRules) -> Self {
        Self::new(Identities::of_flags(rules))
    }

    pub(crate) fn new(identities: Arc<Identities>) -> Self {
        let writers = (0..).map(KnownHeader::Writer).zip(&identities.settings.writers);
        let readers = (0..).map(KnownHeader::Reader).zip(&identities.settings.readers);
        let secrets = writers.chain(readers).map(|(id, header)| SharedSecret {
            id,
            header: header.clone(),
            key: SigningKey::derive(header.value()),
            hash: TokenHash::of(&String::from_utf8_lossy(header.value())),
        });
        Self { secrets: secrets.collect(), identities }
    }

    /// Where the rules come from.
    pub fn source(&self) -> PolicySource {
        self.identities.source()
    }

    /// The tokens, people and issuers. `None` if the flags alone decide, so that there are none.
    pub fn identities(&self) -> Option<&Arc<Identities>> {
        (self.source() != PolicySource::Flags).then_some(&self.identities)
    }

    /// Authenticates a request to the API. Cookies do not count there. For clients that know only a
    /// token, the value of a configured header also counts as a bearer token or as the password of
    /// basic authentication.
    ///
    /// # Errors
    /// If a token or the certificate is not valid, or cannot be verified
    /// because its issuer or the token store does not answer.
    pub async fn authenticate(
        &self,
        headers: &HeaderMap,
        client: &Client,
    ) -> Result<Caller, Error> {
        let credential = sent_header(&self.secrets, headers)
            .or_else(|| sent_as_token(&self.secrets, headers))
            .unwrap_or(Credential::None);
        let caller = Caller::new(Interface::Api, credential).with_address(client.address);
        let mut caller = self.apply_policy(caller, headers, client).await?;
        if let Some(text) = headers.get(TICKET_HEADER) {
            caller.ticket = Some(Arc::new(self.valid_ticket(&caller, text.as_bytes())?));
        }
        Ok(caller)
    }

    /// The token for a call of `run` by `caller`, who has sent `headers`. It is empty for a
    /// caller without a name, and `None` if none can be made now.
    pub async fn call_token(
        &self,
        (caller, client): (&Caller, &Client),
        headers: &HeaderMap,
        instance: &InstanceName,
        lifetime: Duration,
    ) -> Option<String> {
        if caller.name().is_empty() {
            return Some(String::new());
        }
        let chosen = self.chosen_token(headers).await.ok()?;
        let header = chosen.or_else(|| token_headers::fallback_value(headers));
        self.identities.call_token((caller, client), header, instance, lifetime)
    }

    /// Verifies the ticket with which an external worker proves that it holds a lease.
    fn valid_ticket(&self, caller: &Caller, text: &[u8]) -> Result<Ticket, Error> {
        let worker = caller.identity().filter(|identity| identity.work_rule().is_some());
        let ticket = worker
            .and_then(|worker| Ticket::verify(&self.identities, worker, text))
            .ok_or_else(|| Error::invalid("the ticket is not that of a lease of this worker"))?;
        if ticket.is_expired_for(Duration::ZERO) {
            return Err(Error::invalid(
                "the ticket has expired: its lease has ended, or the nodes' clocks differ",
            ));
        }
        Ok(ticket)
    }

    /// Authenticates a request to the web UI, where session cookies count too.
    ///
    /// # Errors
    /// As [`Self::authenticate`]. A cookie that is not valid counts as none.
    pub async fn authenticate_web_ui(
        &self,
        headers: &HeaderMap,
        client: &Client,
        now: u64,
    ) -> Result<Caller, Error> {
        let caller = self.web_ui_caller(headers, now).with_address(client.address);
        if let Some(identities) = self.identities()
            && caller.credential == Credential::None
            && let Some(cookie) = cookies(headers, SESSION_COOKIE).next()
            && let Some(visitor) = self.token_session(cookie, now).await
        {
            identities.check_certificate(client)?;
            return Ok(visitor.with_address(client.address));
        }
        self.apply_policy(caller, headers, client).await
    }

    /// Gives `caller` its identity. A token takes precedence over all else, and an invalid token is
    /// an error.
    async fn apply_policy(
        &self,
        mut caller: Caller,
        headers: &HeaderMap,
        client: &Client,
    ) -> Result<Caller, Error> {
        self.identities.check_certificate(client)?;
        if let Credential::Header(id) | Credential::Session(id) = caller.credential
            && self.secrets.iter().any(|it| it.id == id && self.identities.is_rotated_out(it.hash))
        {
            return Err(Error::invalid("deploy --rotate has replaced this secret"));
        }
        let proof = self.proof(&caller, headers, client);
        let has_file = self.source() == PolicySource::File;
        let token = match (caller.credential, proof) {
            // A signed-in browser's tokens are ignored, because a proxy in front of the web UI may
            // add one of its own.
            (Credential::Session(_), _) | (_, Proof::Runner) => None,
            // Without a policy file, values that are no tokens are ignored: some tools always send
            // one.
            (Credential::None, _) if has_file => {
                self.chosen_token(headers).await?.or_else(|| token_headers::fallback_value(headers))
            }
            _ => self.chosen_token(headers).await?,
        };
        if let Some(token) = token {
            let identity = Some(self.identities.identify(token).await?);
            return Ok(Caller { credential: Credential::Token, identity, ..caller });
        }
        let certificate = client.certificate_name.clone();
        if has_file && certificate.is_some() && caller.credential == Credential::None {
            caller.credential = Credential::Certificate;
        }
        let tokenless = Tokenless { proof, interface: caller.interface, certificate };
        let identity = Some(self.identities.identify_tokenless(tokenless)?);
        Ok(Caller { identity, is_own_machine: proof == Proof::OwnMachine, ..caller })
    }

    /// What `caller` has shown besides tokens and a certificate.
    fn proof(&self, caller: &Caller, headers: &HeaderMap, client: &Client) -> Proof {
        if let Credential::Header(id) | Credential::Session(id) = caller.credential {
            return proof_of(id);
        }
        // The web UI checks the host name itself, because it knows `--public_url`.
        let is_api = caller.interface == Interface::Api;
        if is_api && self.source() != PolicySource::File && is_of_runner(headers) {
            Proof::Runner
        } else if self.source() == PolicySource::Default
            && own_machine::is_direct(headers, client)
            && !(is_api && own_machine::may_be_of_web_site(headers))
        {
            Proof::OwnMachine
        } else {
            Proof::Nothing
        }
    }

    /// The name of the header that setup instructions and errors mention, if any header is
    /// configured.
    pub fn header_name(&self) -> Option<&str> {
        self.secrets.first().map(|secret| secret.header.name())
    }

    /// The name of the header whose value the sign-in form asks for. `None` if the web UI needs no
    /// sign-in.
    pub fn sign_in_header_name(&self) -> Option<&str> {
        self.web_ui_secrets().first().map(|secret| secret.header.name())
    }

    /// The sender of a request for a page, by the flags alone.
    pub(crate) fn web_ui_caller(&self, headers: &HeaderMap, now: u64) -> Caller {
        let secrets = self.web_ui_secrets();
        let session = || {
            let secret = self.session_cookies(headers).find_map(|it| self.secret_of(it, now))?;
            Some(Credential::Session(secret.id))
        };
        let sent = sent_header(secrets, headers).or_else(session);
        web_ui_caller_with(
            sent.or_else(|| sent_as_token(secrets, headers)).unwrap_or(Credential::None),
        )
    }

    /// The caller for a share link, if its `token` opens the build with the id `build`.
    pub fn authenticate_share_link(&self, token: &str, build: &str, now: u64) -> Option<Caller> {
        let accepts =
            |secret: &SharedSecret| secret.key.accepts(token, TokenPurpose::Build(build), now);
        let is_signed_by_cluster =
            |all: &Arc<Identities>| all.accepts(token, TokenPurpose::Build(build), now);
        let is_valid = self.web_ui_secrets().iter().any(accepts)
            || self.identities().is_some_and(is_signed_by_cluster);
        is_valid.then(|| web_ui_caller_with(Credential::ShareLink))
    }

    /// The token of a new session, if a person has typed a valid value: alone, as `name=value` or
    /// as `name: value`.
    pub fn sign_in(&self, typed: &str, expires: u64) -> Option<String> {
        // A value may itself contain `=` or `:`, so the whole text is tried too.
        let after_name = typed.split_once(['=', ':']).map_or(typed, |(_, value)| value);
        // Keys are compared instead of values, because that takes constant time.
        let typed = [typed, after_name].map(|text| SigningKey::derive(text.trim().as_bytes()));
        let secret = self.web_ui_secrets().iter().find(|secret| typed.contains(&secret.key))?;
        Some(secret.key.issue(TokenPurpose::Session, expires))
    }

    /// The token of a share link for `build`, signed with the header value that `caller` knows, or
    /// else with the cluster's secret. `None` if others can open the pages as the caller does.
    pub fn share_link_token(&self, caller: &Caller, build: &str, expires: u64) -> Option<String> {
        let id = match caller.credential {
            Credential::Header(id) | Credential::Session(id) => id,
            Credential::None if !caller.is_own_machine => return None,
            Credential::ShareLink | Credential::Node => return None,
            Credential::None
            | Credential::Token
            | Credential::TokenSession(_)
            | Credential::Certificate => {
                return self.identities.sign(TokenPurpose::Build(build), expires);
            }
        };
        let secret = self.web_ui_secrets().iter().find(|secret| secret.id == id)?;
        Some(secret.key.issue(TokenPurpose::Build(build), expires))
    }

    /// The secrets that the web UI accepts: none if it needs no sign-in.
    fn web_ui_secrets(&self) -> &[SharedSecret] {
        if self.identities.settings.open_pages { &[] } else { &self.secrets }
    }
}

impl SharedSecret {
    /// The identity of its holders.
    fn identity(&self) -> &'static str {
        proof_of(self.id).identity().unwrap_or_default()
    }
}

/// Leaves out the key.
impl fmt::Debug for SharedSecret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.header.fmt(f)
    }
}

/// The values of the cookies called `name`. One cookie may hold several, separated by dots.
pub fn cookies<'a>(headers: &'a HeaderMap, name: &'a str) -> impl Iterator<Item = &'a str> {
    let lines = headers.get_all(header::COOKIE).into_iter();
    let pairs = lines.flat_map(|line| line.as_bytes().split(|&byte| byte == b';'));
    let pairs = pairs.filter_map(|pair| str::from_utf8(pair).ok()?.trim().split_once('='));
    pairs.filter(move |(key, _)| *key == name).flat_map(|(_, values)| values.split('.'))
}

fn sent_header(secrets: &[SharedSecret], headers: &HeaderMap) -> Option<Credential> {
    let secret = secrets.iter().find(|secret| secret.header.is_in(headers))?;
    Some(Credential::Header(secret.id))
}

/// The configured header whose value the request has as its token.
fn sent_as_token(secrets: &[SharedSecret], headers: &HeaderMap) -> Option<Credential> {
    let token = token_headers::token(
        token_headers::fallback_value(headers).filter(|_| !secrets.is_empty())?,
    )?;
    Some(Credential::Header(secrets.iter().find(|it| it.header.has_value(&token))?.id))
}

const fn proof_of(header: KnownHeader) -> Proof {
    match header {
        KnownHeader::Writer(_) => Proof::RequiredHeader,
        KnownHeader::Reader(_) => Proof::ReadOnlyHeader,
    }
}

fn is_of_runner(headers: &HeaderMap) -> bool {
    let value = headers.get(header::AUTHORIZATION);
    let token = value.and_then(|value| value.as_bytes().strip_prefix(b"Bearer "));
    token.is_some_and(|token| token.ct_eq(LOCAL_RUNNER_TOKEN.as_bytes()).into())
}

fn web_ui_caller_with(credential: Credential) -> Caller {
    Caller::new(Interface::WebUi, credential)
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;

    fn rules(values: &[&str]) -> AccessRules {
        let writers = values.iter().map(|value| format!("x-key={value}").parse().unwrap());
        AccessRules { writers: writers.collect(), ..AccessRules::default() }
    }

    fn accepting(values: &[&str]) -> Authenticator {
        Authenticator::of_flags(rules(values))
    }

    fn session(token: &str) -> HeaderMap {
        HeaderMap::from_iter([(header::COOKIE, format!("bbb_session={token}").parse().unwrap())])
    }

    #[test]
    fn value_may_be_typed_with_its_name_and_spaces() {
        let signs_in = |typed| accepting(&["a=b"]).sign_in(typed, 1).is_some();
        assert!([" a=b\n", "x-key=a=b", "X-Key: a=b"].into_iter().all(signs_in));
        assert!(!["", "b", "x-key="].into_iter().any(signs_in));
    }

    #[test]
    fn a_token_ends_with_the_value_that_its_holder_knew() {
        let both = accepting(&["old", "new"]);
        let rotated = accepting(&["new"]);
        for (value, survives) in [("old", false), ("new", true)] {
            let cookie = session(&both.sign_in(value, 9).unwrap());
            let caller = both.web_ui_caller(&cookie, 1);
            assert_matches!(caller.credential, Credential::Session(_));
            assert_eq!(rotated.web_ui_caller(&cookie, 1).credential != Credential::None, survives);
            let link = both.share_link_token(&caller, "one", 9).unwrap();
            assert_eq!(rotated.authenticate_share_link(&link, "one", 1).is_some(), survives);
        }
    }

    #[tokio::test]
    async fn a_session_does_not_open_the_api_and_a_share_link_makes_no_other() {
        let authenticator = accepting(&["secret"]);
        let cookie = session(&authenticator.sign_in("secret", 9).unwrap());
        let caller = authenticator.authenticate(&cookie, &Client::default()).await.unwrap();
        assert_eq!(caller.identity().unwrap().rights_anywhere(), crate::Rights::NONE);
        let link = authenticator
            .share_link_token(&authenticator.web_ui_caller(&cookie, 1), "one", 9)
            .unwrap();
        assert_eq!(authenticator.authenticate_share_link(&link, "two", 1), None);
        let guest = authenticator.authenticate_share_link(&link, "one", 1).unwrap();
        assert_eq!(authenticator.share_link_token(&guest, "two", 9), None);
    }

    #[test]
    fn open_pages_have_no_sign_in_and_no_tokens() {
        let open = Authenticator::of_flags(AccessRules { open_pages: true, ..rules(&["secret"]) });
        assert_eq!((open.header_name(), open.sign_in_header_name()), (Some("x-key"), None));
        let headers = HeaderMap::from_iter([("x-key".parse().unwrap(), "secret".parse().unwrap())]);
        assert_eq!(open.share_link_token(&open.web_ui_caller(&headers, 1), "one", 9), None);
        assert_eq!(open.sign_in("secret", 9), None);
    }
}
