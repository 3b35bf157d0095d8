//! Turns the credentials of a request into a `Caller`, and issues the tokens of sessions and share
//! links.
//!
//! A request is first compared with the headers that flags such as `--required_header` configure.
//! With a policy file, `apply_policy` then checks its tokens and its certificate, and gives the
//! caller an identity.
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

use crate::{
    Error,
    caller::{Caller, Credential, Interface, KnownHeader},
    entries::TokenHash,
    header::RequiredHeader,
    identities::Identities,
    identity::Identity,
    rights::Rights,
    rules::AccessRules,
    sign_outs::SignOuts,
    signed_token::{SigningKey, TokenPurpose},
    ticket::Ticket,
    token_headers,
};

/// The name of the cookie that holds a session's token.
pub const SESSION_COOKIE: &str = "bbb_session";

/// The token of all calls of `run` on a cluster without a policy file. Only this process knows it,
/// so its worker takes it from here and not from the accepting node.
pub static LOCAL_RUNNER_TOKEN: LazyLock<String> = LazyLock::new(crate::entries::new_token);

/// Authenticates requests. The [`Gate`](crate::Gate) authorizes them.
#[derive(Debug, Default)]
pub struct Authenticator {
    /// The headers of writers come first, so a request with several gets the most rights.
    secrets: Vec<SharedSecret>,
    protects_web_ui: bool,
    /// `None` without a policy file.
    identities: Option<Arc<Identities>>,
    /// `None` in a gate that serves no web UI.
    sign_outs: Option<SignOuts>,
}

/// A configured header, and the key that signs the tokens of those who know its value.
struct SharedSecret {
    id: KnownHeader,
    header: RequiredHeader,
    key: SigningKey,
    /// The identity of callers who send this header, on a node with a policy file.
    identity: Arc<Identity>,
}

impl Authenticator {
    /// Accepts the headers of `rules`.
    pub fn new(rules: &AccessRules) -> Self {
        let writers = (0..).map(KnownHeader::Writer).zip(&rules.writers);
        let readers = (0..).map(KnownHeader::Reader).zip(&rules.readers);
        let secrets = writers.chain(readers).map(|(id, header)| SharedSecret {
            id,
            header: header.clone(),
            key: SigningKey::derive(header.value()),
            identity: Arc::new(match id {
                KnownHeader::Writer(_) => Identity::of_header("required", Rights::ALL),
                KnownHeader::Reader(_) => Identity::of_header("read_only", Rights::READER),
            }),
        });
        Self {
            secrets: secrets.collect(),
            protects_web_ui: rules.protects_web_ui(),
            identities: None,
            sign_outs: None,
        }
    }

    /// Also accepts the credentials that `identities` knows, and gives every caller an identity.
    pub(crate) fn with_identities(self, identities: Arc<Identities>) -> Self {
        Self { identities: Some(identities), ..self }
    }

    /// Refuses the session cookies in `sign_outs`, and adds to them.
    pub(crate) fn with_sign_outs(self, sign_outs: SignOuts) -> Self {
        Self { sign_outs: Some(sign_outs), ..self }
    }

    /// The tokens, people and issuers of the policy file, if there is one.
    pub fn identities(&self) -> Option<&Arc<Identities>> {
        self.identities.as_ref()
    }

    /// Authenticates a request to the API. Cookies do not count there. For clients that know only a
    /// token, the value of a configured header also counts as a bearer token or as the password of
    /// basic authentication.
    ///
    /// # Errors
    /// Only with a policy file: if a token or the certificate is not valid, or cannot be verified
    /// because its issuer or the token store does not answer.
    pub async fn authenticate(
        &self,
        headers: &HeaderMap,
        client: &Client,
    ) -> Result<Caller, Error> {
        let mut caller = self.api_caller(headers, client.certificate_name.clone());
        if caller.credential == Credential::None
            && let Some(credential) = sent_as_token(&self.secrets, headers)
        {
            caller.credential = credential;
        }
        if self.identities.is_none()
            && caller.credential == Credential::None
            && is_of_runner(headers)
        {
            caller.credential = Credential::Runner;
        }
        let mut caller =
            self.apply_policy(caller.with_address(client.address), headers, client).await?;
        if let Some(text) = headers.get(TICKET_HEADER) {
            caller.ticket = Some(Arc::new(self.valid_ticket(&caller, text.as_bytes())?));
        }
        Ok(caller)
    }

    /// The token for a call of `run` by `caller`, who has sent `headers`. It is empty without a
    /// policy file, and `None` if none can be made now.
    pub async fn call_token(
        &self,
        (caller, client): (&Caller, &Client),
        headers: &HeaderMap,
        instance: &InstanceName,
        lifetime: Duration,
    ) -> Option<String> {
        let Some(identities) = &self.identities else { return Some(String::new()) };
        let chosen = self.chosen_token(identities, headers, client).await.ok()?;
        let header = chosen.or_else(|| token_headers::fallback_value(headers));
        identities.call_token((caller, client), header, instance, lifetime)
    }

    /// Verifies the ticket with which an external worker proves that it holds a lease.
    fn valid_ticket(&self, caller: &Caller, text: &[u8]) -> Result<Ticket, Error> {
        let worker = caller.identity().filter(|identity| identity.work_rule().is_some());
        let ticket = (self.identities.as_ref().zip(worker))
            .and_then(|(identities, worker)| Ticket::verify(identities, worker, text))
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
        if let (None, Some(sign_outs)) = (&self.identities, &self.sign_outs)
            && matches!(self.web_ui_caller(headers, now).credential, Credential::Session(_))
        {
            // Without a policy file, no task keeps the list current.
            sign_outs.0.poll_if_old().await;
        }
        let caller = self.web_ui_caller(headers, now).with_address(client.address);
        if let Some(identities) = &self.identities
            && caller.credential == Credential::None
            && let Some(cookie) = cookies(headers, SESSION_COOKIE).next()
            && let Some(visitor) = self.token_session(cookie, now).await
        {
            identities.check_certificate(client)?;
            return Ok(visitor.with_address(client.address));
        }
        self.apply_policy(caller, headers, client).await
    }

    /// Gives `caller` its identity, if there is a policy file. A token takes precedence over a
    /// configured header.
    async fn apply_policy(
        &self,
        caller: Caller,
        headers: &HeaderMap,
        client: &Client,
    ) -> Result<Caller, Error> {
        let Some(identities) = &self.identities else { return Ok(caller) };
        identities.check_certificate(client)?;
        let token = match caller.credential {
            // A signed-in browser's tokens are ignored, because a proxy in front of the web UI may
            // add one of its own.
            Credential::Session(_) => None,
            _ => self.chosen_token(identities, headers, client).await?,
        };
        if let (None, Credential::Header(id) | Credential::Session(id)) = (token, caller.credential)
        {
            let secret = self.secrets.iter().find(|secret| secret.id == id);
            return Ok(Caller { identity: secret.map(|it| Arc::clone(&it.identity)), ..caller });
        }
        let (credential, identity) = identities
            .identify(token.or_else(|| token_headers::fallback_value(headers)), client)
            .await?;
        Ok(Caller { credential, identity: Some(identity), ..caller })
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

    /// The sender of a request to the API, by the flags alone. Does not allocate.
    pub(crate) fn api_caller(
        &self,
        headers: &HeaderMap,
        certificate_name: Option<Arc<str>>,
    ) -> Caller {
        let credential = sent_header(&self.secrets, headers).unwrap_or(Credential::None);
        Caller { certificate_name, ..Caller::new(Interface::Api, credential) }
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
            || self.identities.as_ref().is_some_and(is_signed_by_cluster);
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
    /// else with the cluster's secret. `None` if the caller needed no credential.
    pub fn share_link_token(&self, caller: &Caller, build: &str, expires: u64) -> Option<String> {
        let id = match caller.credential {
            Credential::Header(id) | Credential::Session(id) => id,
            Credential::Token | Credential::TokenSession(_) | Credential::Certificate => {
                return self.identities.as_ref()?.sign(TokenPurpose::Build(build), expires);
            }
            Credential::None | Credential::ShareLink | Credential::Runner | Credential::Node => {
                return None;
            }
        };
        let secret = self.web_ui_secrets().iter().find(|secret| secret.id == id)?;
        Some(secret.key.issue(TokenPurpose::Build(build), expires))
    }

    /// The secrets that the web UI accepts: none if it needs no sign-in.
    fn web_ui_secrets(&self) -> &[SharedSecret] {
        if self.protects_web_ui { &self.secrets } else { &[] }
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

/// Hashes are compared, so that the time says nothing about the token.
fn is_of_runner(headers: &HeaderMap) -> bool {
    let token = token_headers::fallback_value(headers).and_then(token_headers::token);
    token.is_some_and(|token| TokenHash::of(&token) == TokenHash::of(&LOCAL_RUNNER_TOKEN))
}

fn web_ui_caller_with(credential: Credential) -> Caller {
    Caller::new(Interface::WebUi, credential)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn rules(values: &[&str]) -> AccessRules {
        let writers = values.iter().map(|value| format!("x-key={value}").parse().unwrap());
        AccessRules { writers: writers.collect(), ..AccessRules::default() }
    }

    fn accepting(values: &[&str]) -> Authenticator {
        Authenticator::new(&rules(values))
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
            assert!(matches!(caller.credential, Credential::Session(_)));
            assert_eq!(rotated.web_ui_caller(&cookie, 1).credential != Credential::None, survives);
            let link = both.share_link_token(&caller, "one", 9).unwrap();
            assert_eq!(rotated.authenticate_share_link(&link, "one", 1).is_some(), survives);
        }
    }

    #[test]
    fn a_session_does_not_open_the_api_and_a_share_link_makes_no_other() {
        let authenticator = accepting(&["secret"]);
        let cookie = session(&authenticator.sign_in("secret", 9).unwrap());
        assert_eq!(authenticator.api_caller(&cookie, None), Caller::ANONYMOUS);
        let link = authenticator
            .share_link_token(&authenticator.web_ui_caller(&cookie, 1), "one", 9)
            .unwrap();
        assert_eq!(authenticator.authenticate_share_link(&link, "two", 1), None);
        let guest = authenticator.authenticate_share_link(&link, "one", 1).unwrap();
        assert_eq!(authenticator.share_link_token(&guest, "two", 9), None);
    }

    #[test]
    fn open_pages_have_no_sign_in_and_no_tokens() {
        let open = Authenticator::new(&AccessRules { open_pages: true, ..rules(&["secret"]) });
        assert_eq!((open.header_name(), open.sign_in_header_name()), (Some("x-key"), None));
        let headers = HeaderMap::from_iter([("x-key".parse().unwrap(), "secret".parse().unwrap())]);
        assert_eq!(open.share_link_token(&open.web_ui_caller(&headers, 1), "one", 9), None);
        assert_eq!(open.sign_in("secret", 9), None);
    }
}
