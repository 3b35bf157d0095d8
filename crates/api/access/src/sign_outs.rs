//! [`SignOuts`]: the session cookies whose users have signed out
//! (docs/adr/0141-a-sign-out-is-a-revocation.md).
//!
//! A cookie is signed and not stored, so a sign-in needs no bucket. Its sign-out is stored as the
//! revocation of a session.

use std::collections::HashSet;

use crate::{
    Error,
    access_store::AccessStore,
    entries::{StoredToken, TokenHash, TokenKind, now},
    signed_token::SignedToken,
};

/// The most records of one identity. Each stays until its cookie expires.
const MAX_SIGN_OUTS: usize = 1000;
/// A session ends up to this much earlier than its sign-in asks for.
const EXPIRY_SPREAD_SECONDS: u64 = 3600;

/// This node's copy of the list.
pub(crate) struct SignOuts<'a>(pub(crate) &'a AccessStore);

impl SignOuts<'_> {
    pub(crate) fn contains(&self, cookie: &str) -> bool {
        parse(cookie).is_some_and(|(hash, _)| self.0.snapshot().revoked.contains_key(&hash))
    }

    /// Ends a valid `cookie` of `identity`.
    pub(crate) async fn add(&self, cookie: &str, identity: &str) -> Result<(), Error> {
        let (hash, expires) =
            parse(cookie).ok_or_else(|| Error::invalid("that is no session cookie"))?;
        let now = now();
        let is_own = |token: &&StoredToken| {
            token.kind == TokenKind::Session && token.name == identity && !token.has_expired(now)
        };
        if self.0.snapshot().revoked.values().filter(is_own).count() >= MAX_SIGN_OUTS {
            return Err(Error::Invalid(format!(
                "the cluster holds {MAX_SIGN_OUTS} sign-outs of this identity, which is the limit"
            )));
        }
        let record = StoredToken {
            kind: TokenKind::Session,
            name: identity.to_owned(),
            created: now,
            created_by: identity.to_owned(),
            expires: Some(expires),
            person: None,
        };
        self.0.put_revocation(hash, record).await
    }

    /// An expiry for a new cookie, shortly before `latest`. The cookies of one credential differ
    /// only in their expiry, so it is random, and never that of a cookie that has ended.
    pub(crate) fn unused_expiry(&self, latest: u64) -> u64 {
        let used: HashSet<_> =
            self.0.snapshot().revoked.values().map(|revocation| revocation.expires).collect();
        let start = latest.saturating_sub(rand::random_range(0..EXPIRY_SPREAD_SECONDS));
        (0..=start).rfind(|expires| !used.contains(&Some(*expires))).unwrap_or(start)
    }
}

/// The name of a cookie's record, and its expiry. The name comes from the parsed signature, because
/// a cookie has several valid spellings.
fn parse(cookie: &str) -> Option<(TokenHash, u64)> {
    let token = SignedToken::parse(cookie.rsplit('_').next()?)?;
    Some((TokenHash::of(&token.signature.to_hex()), token.expires))
}
