//! Single sign-on with OIDC. A person signs in to the web UI at the issuer of `[sign_in]`, and the
//! cluster stores the claims as a session.
//!
//! The subcommand `login` generates a token, and the person approves its hash in the browser. The
//! token then has the person's identity.

use std::time::Duration;

use bbb_oidc::{ClientRegistration, OAuthErrorResponse, SignInAttempt};
use bbb_rows::AuditEvent;
use http::HeaderMap;

use super::{Identities, tokens::expiry_after};
use crate::{
    Error,
    caller::{Caller, Credential},
    entries::{Person, StoredToken, TokenHash, TokenKind, new_token, now, random_hex},
    policy_file::{IssuerSettings, PolicyFile, SignInSettings, Subject},
    token_headers,
};

/// The most sessions and `login` tokens of one person. A further sign-in revokes the oldest.
const MAX_SIGN_INS: usize = 20;
const MAX_CLAIMS_BYTES: usize = 32 << 10;

impl Identities {
    /// Whether the policy has `[sign_in]`.
    pub fn has_sign_in(&self) -> bool {
        self.policy().sign_in.is_some()
    }

    /// Returns the issuer's page for signing in, and a secret that the browser must bring to
    /// `redirect_url`.
    ///
    /// # Errors
    /// If there is no `[sign_in]`, or the issuer does not answer.
    pub async fn begin_sign_in(&self, redirect_url: &str) -> Result<(String, String), Error> {
        let policy = self.policy();
        let (settings, issuer) = sign_in_settings(&policy)?;
        let secret = random_hex::<32>();
        let registration = registration(settings, issuer, redirect_url);
        Ok((
            self.issuer(&issuer.url).sign_in_url(registration, SignInAttempt(&secret)).await?,
            secret,
        ))
    }

    /// Returns the value of the session cookie and its lifetime, for a `visitor` who comes back
    /// from the issuer and has the `secret` of [`Self::begin_sign_in`]. `parameter` looks up the
    /// parameters that the issuer has sent.
    ///
    /// # Errors
    /// If the sign-in is not this browser's, the issuer refuses it, or no rule is for the person.
    pub async fn finish_sign_in<'a>(
        &self,
        visitor: &Caller,
        redirect_url: &str,
        secret: &str,
        parameter: impl Fn(&'static str) -> Option<&'a str>,
    ) -> Result<(String, Duration), Error> {
        let policy = self.policy();
        let (settings, issuer) = sign_in_settings(&policy)?;
        let attempt = SignInAttempt(secret);
        // Anybody can write a link to this address, so no error message may show the parameters
        // until `state` has proved that this browser began the sign-in.
        if secret.is_empty() || parameter("state") != Some(&attempt.state()) {
            return Err(Error::invalid("this browser did not begin the sign-in, or took too long"));
        }
        if let Some(error) = parameter("error") {
            let error_description = parameter("error_description").map(str::to_owned);
            let refusal = OAuthErrorResponse { error: error.to_owned(), error_description };
            let mut what = format!("the issuer answers {refusal}");
            if error == "invalid_scope" {
                what += &format!(". The scopes of [sign_in] are {:?}", settings.scopes);
            }
            return Err(Error::Invalid(what));
        }
        let code =
            parameter("code").ok_or_else(|| Error::invalid("the issuer has sent no code"))?;
        let registration = registration(settings, issuer, redirect_url);
        let claims = self.issuer(&issuer.url).finish_sign_in(registration, attempt, code).await?;
        let identity = policy.identify(Subject::Claims(&settings.issuer, &claims))?;
        if !identity.has_own_rule() {
            return Err(Error::Invalid(format!("no rule of the policy is for you. {identity}")));
        }
        if serde_json::to_vec(&claims).map_or(true, |json| json.len() > MAX_CLAIMS_BYTES) {
            return Err(Error::Invalid(format!(
                "your claims have more than {MAX_CLAIMS_BYTES} bytes"
            )));
        }
        // Nobody learns this token: only the signed cookie refers to it.
        let hash = TokenHash::of(&new_token());
        let expires = expiry_after(settings.lifetime);
        let session = StoredToken {
            kind: TokenKind::Session,
            name: identity.name().to_string(),
            created: now(),
            created_by: identity.name().to_string(),
            expires: Some(expires),
            person: Some(Person { issuer_url: issuer.url.clone(), claims }),
        };
        self.store_sign_in(hash, session).await?;
        Ok((self.start_session(visitor, identity, hash, expires).await?, settings.lifetime))
    }

    /// When the sign-in of `visitor` at the issuer ends, in Unix seconds. `None` for any other
    /// credential.
    pub fn signed_in_until(&self, visitor: &Caller) -> Option<u64> {
        self.session_of(visitor)?.expires
    }

    /// Gives the identity of `visitor` to the token with this hash, which `login` has generated in
    /// a terminal. The token expires when the browser session does, because the issuer is not asked
    /// again.
    ///
    /// # Errors
    /// If `visitor` has not signed in at the issuer, if the token exists, or the store fails.
    pub async fn approve_terminal(&self, visitor: &Caller, hash: TokenHash) -> Result<(), Error> {
        let policy = self.policy();
        sign_in_settings(&policy)?;
        let session =
            self.session_of(visitor).ok_or_else(|| Error::invalid("use single sign-on first"))?;
        if self.access_store.catch_up().await?.tokens.contains_key(&hash)
            || policy.tokens.contains_key(&hash)
        {
            return Err(Error::invalid("this terminal has signed in already"));
        }
        self.store_sign_in(hash, StoredToken { kind: TokenKind::Login, created: now(), ..session })
            .await?;
        self.audit
            .record(visitor, AuditEvent::SignedIn, &format!("terminal, id {}", hash.id()))
            .await;
        Ok(())
    }

    /// Ends the session of a person, or revokes the `login` token in `headers`. A token that an
    /// administrator has created stays valid.
    ///
    /// # Errors
    /// If the store fails.
    pub async fn sign_out(&self, caller: &Caller, headers: &HeaderMap) -> Result<(), Error> {
        let (hash, kind) = match caller.credential() {
            Credential::TokenSession(hash) => (Some(hash), TokenKind::Session),
            Credential::Token => {
                let token = token_headers::cluster_token(headers);
                (token.as_deref().map(TokenHash::of), TokenKind::Login)
            }
            _ => return Ok(()),
        };
        let snapshot = self.access_store.snapshot();
        if let Some(hash) =
            hash.filter(|hash| snapshot.tokens.get(hash).is_some_and(|it| it.kind == kind))
        {
            self.access_store.delete_token(hash).await?;
            self.audit.record(caller, AuditEvent::SignedOut, &format!("id {}", hash.id())).await;
        }
        Ok(())
    }

    /// The browser session of `visitor`. A token from `login` does not count, because it could
    /// otherwise approve further tokens without the issuer.
    fn session_of(&self, visitor: &Caller) -> Option<StoredToken> {
        let Credential::TokenSession(hash) = visitor.credential() else { return None };
        self.access_store
            .snapshot()
            .tokens
            .get(&hash)
            .filter(|it| it.kind == TokenKind::Session)
            .cloned()
    }

    async fn store_sign_in(&self, hash: TokenHash, new: StoredToken) -> Result<(), Error> {
        let snapshot = self.access_store.snapshot();
        let own =
            snapshot.tokens.iter().filter(|(_, it)| it.person.is_some() && it.name == new.name);
        let mut own: Vec<_> = own.collect();
        own.sort_by_key(|(_, token)| std::cmp::Reverse(token.created));
        for (oldest, _) in own.into_iter().skip(MAX_SIGN_INS - 1) {
            self.access_store.delete_token(*oldest).await?;
        }
        self.store_token(hash, new).await
    }
}

fn sign_in_settings(policy: &PolicyFile) -> Result<(&SignInSettings, &IssuerSettings), Error> {
    let settings = policy.sign_in.as_ref();
    let both =
        settings.and_then(|settings| Some((settings, policy.issuers.get(&settings.issuer)?)));
    both.ok_or_else(|| Error::invalid("the policy has no table [sign_in]"))
}

fn registration<'a>(
    settings: &'a SignInSettings,
    issuer: &'a IssuerSettings,
    redirect_url: &'a str,
) -> ClientRegistration<'a> {
    ClientRegistration {
        client_id: &issuer.audience,
        client_secret: settings.client_secret.as_deref(),
        scopes: &settings.scopes,
        parameters: &settings.parameters,
        redirect_url,
    }
}
