//! Creates, lists, revokes and verifies the API tokens (`bbb_...`) that the cluster issues itself,
//! and signs session cookies and share links with the cluster's secret.

use std::time::Duration;

use bbb_rows::AuditEvent;
use serde::Serialize;

use super::Identities;
use crate::{
    Error,
    caller::{Caller, Credential, Interface},
    entries::{
        AccessEntry, StoredToken, TOKEN_PREFIX, TokenHash, TokenKind, check_token_name, new_token,
        now,
    },
    identity::{Identity, qualified_name},
    policy_file::Subject,
    rules::PolicySource,
    signed_token::TokenPurpose,
};

/// Every node holds all tokens in memory, and lists them after each change, so the number of
/// unexpired tokens is limited.
pub(super) const MAX_TOKENS: usize = 10_000;
const REVOKED: &str = "the token was revoked";

/// A token, without its secret. Times are in Unix milliseconds.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct ListedToken {
    /// The start of its hash.
    pub id: String,
    /// The identity that it stands for.
    pub identity: String,
    /// How the token was created.
    pub kind: TokenKind,
    /// When it was made; 0 for a token of the policy file.
    pub created_ms: u64,
    /// The identity that made it.
    pub created_by: String,
    /// When it stops working; `None` for never.
    pub expires_ms: Option<u64>,
}

impl Identities {
    /// Makes a token with this name, and returns it. Several tokens may have one name, so that one
    /// can be rotated.
    ///
    /// # Errors
    /// If the name is invalid or no rule is for it, or the store fails.
    pub async fn create_token(
        &self,
        by: &Caller,
        name: &str,
        lifetime: Option<&str>,
    ) -> Result<String, Error> {
        self.add_token(by, name, lifetime, new_token()).await
    }

    /// As [`Self::create_token`], for a form that a browser may send twice. With the same random
    /// `form_id` and the same values, every node returns the same token.
    ///
    /// # Errors
    /// Also if that token was revoked.
    pub async fn create_token_once(
        &self,
        by: &Caller,
        name: &str,
        lifetime: &str,
        form_id: &str,
    ) -> Result<String, Error> {
        let snapshot = self.access_store.catch_up().await?;
        let form = format!("{:?}", [by.name(), name, lifetime, form_id]);
        let key = snapshot.keys.first().ok_or_else(secret_is_gone)?;
        let token = format!("{TOKEN_PREFIX}{}", key.token_of_form(&form));
        let hash = TokenHash::of(&token);
        if snapshot.revoked.contains_key(&hash) {
            return Err(Error::invalid("this form has already made a token, which is revoked"));
        }
        if snapshot.tokens.contains_key(&hash) {
            return Ok(token);
        }
        self.add_token(by, name, Some(lifetime), token).await
    }

    async fn add_token(
        &self,
        by: &Caller,
        name: &str,
        lifetime: Option<&str>,
        token: String,
    ) -> Result<String, Error> {
        let name = name.trim().trim_start_matches("token:");
        check_token_name(name).map_err(Error::Invalid)?;
        let lifetime = lifetime.map(str::trim).filter(|text| !text.is_empty()).map(|text| {
            let parsed = bbb_reapi::decimal::duration(text).filter(|it| it.as_secs() > 0);
            parsed.ok_or_else(|| {
                Error::Invalid(format!(
                    "{text:?} is no duration of at least a second, such as 12h or 90d"
                ))
            })
        });
        let expires = lifetime.transpose()?.map(expiry_after);
        if !self.policy().identify(Subject::Token(name))?.has_own_rule() {
            let advice = match (self.source(), self.token_patterns().join(", ")) {
                (PolicySource::File, patterns) if patterns.is_empty() => "add one".to_owned(),
                (PolicySource::File, patterns) => {
                    format!("add one, or choose a name like {patterns}")
                }
                _ => "begin its name with dev/, ci/, pr/, worker/, metrics/ or admin/".to_owned(),
            };
            let what = format!("no rule of the policy is for the token {name:?}; {advice}");
            return Err(Error::Invalid(what));
        }
        let hash = TokenHash::of(&token);
        let stored = StoredToken {
            kind: TokenKind::Named,
            name: name.to_owned(),
            created: now(),
            created_by: by.name().to_owned(),
            expires,
            person: None,
        };
        self.store_token(hash, stored).await?;
        self.audit
            .record(by, AuditEvent::TokenCreated, &format!("token:{name}, id {}", hash.id()))
            .await;
        Ok(token)
    }

    /// The names that a token may have, such as `dev/*`.
    pub fn token_patterns(&self) -> Vec<String> {
        self.policy().token_patterns()
    }

    /// Whether the node serves its own machine, and nobody has ever had a token. All actions are
    /// then the owner's. So all nodes must learn of the first token before its holder does.
    pub fn trusts_all_actions(&self) -> bool {
        let snapshot = self.access_store.snapshot();
        let has_no_token = snapshot.tokens.is_empty() && snapshot.revoked.is_empty();
        self.source() == PolicySource::Default && has_no_token
    }

    /// Whether external workers may attach: the policy file has a rule for them, or without such a
    /// file, one of them has a token.
    pub fn expects_workers(&self) -> bool {
        let policy = self.policy();
        if policy.source == PolicySource::File {
            return policy.admits_workers();
        }
        let may_work = |token: &StoredToken| {
            let identity = policy.identify(Subject::Token(&token.name));
            identity.is_ok_and(|identity| identity.work_rule().is_some())
        };
        self.access_store.snapshot().tokens.values().any(may_work)
    }

    /// All tokens that are not revoked, by identity and age.
    ///
    /// # Errors
    /// If the store fails.
    pub async fn tokens(&self) -> Result<Vec<ListedToken>, Error> {
        let tokens = self.unrevoked_tokens().await?;
        let mut all = Vec::from_iter(tokens.iter().map(|(hash, token)| listed(*hash, token)));
        all.sort_by_cached_key(|it| (it.identity.clone(), it.created_ms, it.id.clone()));
        Ok(all)
    }

    /// Revokes the token with the id `which`, or all tokens and sessions with that name or
    /// identity.
    ///
    /// # Errors
    /// If there is none, or the store fails.
    pub async fn revoke(&self, by: &Caller, which: &str) -> Result<Vec<ListedToken>, Error> {
        let which = which.trim();
        let identity = qualified_name(which);
        let mut revoked = Vec::new();
        for (hash, token) in self.unrevoked_tokens().await? {
            let listed = listed(hash, &token);
            if listed.id.eq_ignore_ascii_case(which)
                || listed.identity == identity
                || token.name == which
            {
                if token.kind == TokenKind::Policy {
                    let record = StoredToken { kind: TokenKind::Named, ..token };
                    self.access_store.put_revocation(hash, record).await?;
                } else {
                    self.access_store.delete_token(hash).await?;
                }
                let detail = format!("{}, id {}", listed.identity, listed.id);
                self.audit.record(by, AuditEvent::TokenRevoked, &detail).await;
                revoked.push(listed);
            }
        }
        if revoked.is_empty() {
            let hint = if which.ends_with('*') {
                "; revoke takes no pattern"
            } else if self.has_token_of(&self.full_name(which)) {
                "; it is revoked already"
            } else {
                ""
            };
            let what = format!("no token has the id, name or identity {which:?}{hint}");
            return Err(Error::Invalid(what));
        }
        Ok(revoked)
    }

    /// The stored tokens, and those of the policy file.
    async fn unrevoked_tokens(&self) -> Result<Vec<(TokenHash, StoredToken)>, Error> {
        let snapshot = self.access_store.catch_up().await?;
        let mut all = Vec::from_iter(snapshot.tokens.clone());
        for (hash, name) in &self.policy().tokens {
            let token = StoredToken {
                kind: TokenKind::Policy,
                name: name.clone(),
                created: 0,
                created_by: "the policy file".to_owned(),
                expires: None,
                person: None,
            };
            all.extend((!snapshot.revoked.contains_key(hash)).then_some((*hash, token)));
        }
        Ok(all)
    }

    /// The value of a session cookie that lasts until `expires`, for the `visitor` who has typed a
    /// token of the cluster.
    ///
    /// # Errors
    /// If the token is not valid.
    pub async fn sign_in_with_token(
        &self,
        visitor: &Caller,
        typed: &str,
        expires: u64,
    ) -> Result<String, Error> {
        // People paste whole lines of a `.bazelrc`.
        let start = typed
            .rfind(TOKEN_PREFIX)
            .ok_or_else(|| Error::invalid("that is no token of this cluster"))?;
        let hash = TokenHash::of(typed[start..].trim().trim_end_matches(['"', '\'']));
        let (identity, _) = self.identify_token(hash).await?;
        self.start_session(visitor, identity, hash, expires).await
    }

    pub(super) async fn start_session(
        &self,
        visitor: &Caller,
        identity: Identity,
        hash: TokenHash,
        expires: u64,
    ) -> Result<String, Error> {
        let signed = self.sign(TokenPurpose::TokenSession(hash), expires);
        let signed = signed.ok_or_else(secret_is_gone)?;
        let caller = Caller { identity: Some(identity.into()), ..visitor.clone() };
        self.audit
            .record(&caller, AuditEvent::SignedIn, &format!("browser, id {}", hash.id()))
            .await;
        Ok(format!("{hash}_{signed}"))
    }

    /// The visitor with this session cookie. The session ends with its token.
    pub(crate) async fn session(&self, cookie: &str, now: u64) -> Option<Caller> {
        let (hash, signed) = cookie.split_once('_')?;
        let hash = TokenHash::parse(hash)?;
        // The lookup comes first, because an unknown token reloads the store. That also loads the
        // signing key of a node that has just started, which may have signed the cookie.
        let (identity, _) = self.identify_token(hash).await.ok()?;
        let caller = Caller::new(Interface::WebUi, Credential::TokenSession(hash));
        self.accepts(signed, TokenPurpose::TokenSession(hash), now)
            .then(|| Caller { identity: Some(identity.into()), ..caller })
    }

    pub(crate) fn sign(&self, purpose: TokenPurpose<'_>, expires: u64) -> Option<String> {
        Some(self.access_store.snapshot().keys.first()?.issue(purpose, expires))
    }

    pub(crate) fn accepts(&self, signed: &str, purpose: TokenPurpose<'_>, now: u64) -> bool {
        self.access_store.snapshot().keys.iter().any(|key| key.accepts(signed, purpose, now))
    }

    /// The identity of a token, and when that expires. An unknown token may have just been created
    /// on another node, so the store is reloaded before it is refused.
    pub(super) async fn identify_token(&self, hash: TokenHash) -> Result<(Identity, u64), Error> {
        let policy = self.policy();
        let mut snapshot = self.access_store.snapshot();
        if let Some(name) = policy.tokens.get(&hash) {
            if snapshot.revoked.contains_key(&hash) {
                return Err(Error::invalid(REVOKED));
            }
            return Ok((policy.identify(Subject::Token(name))?, u64::MAX));
        }
        if !snapshot.tokens.contains_key(&hash) {
            snapshot = self.access_store.catch_up().await?;
        }
        let token = snapshot.tokens.get(&hash);
        let token = token.ok_or_else(|| {
            let is_revoked = snapshot.revoked.contains_key(&hash);
            Error::invalid(if is_revoked {
                REVOKED
            } else {
                "the token is not known, or was revoked"
            })
        })?;
        let expires = token.expires.unwrap_or(u64::MAX);
        if expires <= now() {
            return Err(Error::invalid("the token has expired"));
        }
        let subject = match &token.person {
            None => Subject::Token(&token.name),
            Some(person) => {
                let issuer = policy.sign_in.as_ref().map(|it| &it.issuer);
                let issuer = issuer.filter(|it| policy.issuers[*it].url == person.issuer_url);
                let gone = || {
                    Error::invalid("the issuer at which you signed in is no longer in the policy")
                };
                Subject::Claims(issuer.ok_or_else(gone)?, &person.claims)
            }
        };
        Ok((policy.identify(subject)?, expires))
    }

    pub(super) async fn store_token(
        &self,
        hash: TokenHash,
        token: StoredToken,
    ) -> Result<(), Error> {
        let now = now();
        let valid =
            self.access_store.snapshot().tokens.values().filter(|it| !it.has_expired(now)).count();
        if valid >= MAX_TOKENS {
            return Err(Error::Invalid(format!(
                "the cluster has {MAX_TOKENS} valid tokens; revoke some"
            )));
        }
        self.access_store.put(hash.object_name(), AccessEntry::Token(token)).await
    }
}

/// The Unix time at which a token with this `lifetime` expires, if it is created now.
pub(super) fn expiry_after(lifetime: Duration) -> u64 {
    now().saturating_add(lifetime.as_secs())
}

fn secret_is_gone() -> Error {
    Error::Unavailable("the cluster's secret is gone; restart a node".into())
}

fn listed(hash: TokenHash, token: &StoredToken) -> ListedToken {
    ListedToken {
        id: hash.id(),
        identity: token.identity(),
        kind: token.kind,
        created_ms: token.created.saturating_mul(1000),
        created_by: token.created_by.clone(),
        expires_ms: token.expires.map(|expires| expires.saturating_mul(1000)),
    }
}
