//! Detects that a token expires soon, so that operators are warned before its users lose access.
//! The warning outlasts the token while somebody still presents it.

use std::time::Duration;

use bbb_sync::lock;
use http::HeaderMap;

use super::Identities;
use crate::{
    entries::{StoredToken, TokenHash, TokenKind, now},
    token_headers,
};

/// The warning period is the last quarter of a token's lifetime, clamped to these bounds.
const MIN_NOTICE: Duration = Duration::from_mins(10);
const MAX_NOTICE: Duration = Duration::from_hours(14 * 24);
/// An expired token counts as in use for this long after a refusal, which covers a nightly job.
const IN_USE_FOR: Duration = Duration::from_hours(25);

impl Identities {
    /// The time that is left to the cluster's token in `headers`, if it will soon expire. The
    /// tokens of an issuer do not count, because clients renew them.
    pub fn expiring_in(&self, headers: &HeaderMap) -> Option<Duration> {
        let hash = TokenHash::of(&token_headers::cluster_token(headers)?);
        time_left(self.access_store.snapshot().tokens.get(&hash)?)
    }

    /// The time that is left to each named token that will soon expire, with its name and id. The
    /// most urgent comes first. A token for two weeks or less is meant to end, and is left out.
    pub fn expiring_tokens(&self) -> Vec<(Duration, String)> {
        let snapshot = self.access_store.snapshot();
        let lasting = snapshot.tokens.iter().filter(|(_, token)| {
            token.kind == TokenKind::Named
                && !token.has_expired(token.created + MAX_NOTICE.as_secs())
                && !token.has_expired(now())
        });
        let mut expiring = Vec::from_iter(
            lasting.filter_map(|(hash, token)| Some((time_left(token)?, name_and_id(hash, token)))),
        );
        expiring.sort_unstable();
        expiring
    }

    /// The name and id of each named token that has expired, and that this node has lately refused.
    pub fn expired_tokens_in_use(&self) -> Vec<String> {
        self.expired_tokens_in_use_at(now())
    }

    pub(crate) fn expired_tokens_in_use_at(&self, now: u64) -> Vec<String> {
        let snapshot = self.access_store.snapshot();
        let mut presented = lock(&self.presented_expired);
        presented.retain(|hash, at| {
            snapshot.tokens.contains_key(hash) && now < *at + IN_USE_FOR.as_secs()
        });
        let named = |hash| Some(name_and_id(hash, snapshot.tokens.get(hash)?));
        let mut names = Vec::from_iter(presented.keys().filter_map(named));
        names.sort_unstable();
        names
    }

    /// Takes note of a refused token if it is a named one that has expired. People whose sign-in
    /// has ended need no operator.
    pub(super) fn note_if_expired(&self, hash: TokenHash) {
        let is_expired = |it: &StoredToken| it.kind == TokenKind::Named && it.has_expired(now());
        if self.access_store.snapshot().tokens.get(&hash).is_some_and(is_expired) {
            lock(&self.presented_expired).insert(hash, now());
        }
    }
}

fn name_and_id(hash: &TokenHash, token: &StoredToken) -> String {
    format!("{} with the id {}", token.name, hash.id())
}

/// `None` before the warning period.
fn time_left(token: &StoredToken) -> Option<Duration> {
    let left_at = |time| Some(Duration::from_secs(token.expires?.saturating_sub(time)));
    let notice = (left_at(token.created)? / 4).clamp(MIN_NOTICE, MAX_NOTICE);
    left_at(now()).filter(|left| *left <= notice)
}
