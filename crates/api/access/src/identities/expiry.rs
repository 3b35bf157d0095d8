//! Detects that a token expires soon, so that operators are warned before its users lose access.

use std::time::Duration;

use http::HeaderMap;

use super::Identities;
use crate::{
    entries::{StoredToken, TokenHash, TokenKind, now},
    token_headers,
};

/// The warning period is the last quarter of a token's lifetime, clamped to these bounds.
const MIN_NOTICE: Duration = Duration::from_mins(10);
const MAX_NOTICE: Duration = Duration::from_hours(14 * 24);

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
        let mut expiring = Vec::from_iter(lasting.filter_map(|(hash, token)| {
            Some((time_left(token)?, format!("{} with the id {}", token.name, hash.id())))
        }));
        expiring.sort_unstable();
        expiring
    }
}

/// `None` before the warning period.
fn time_left(token: &StoredToken) -> Option<Duration> {
    let left_at = |time| Some(Duration::from_secs(token.expires?.saturating_sub(time)));
    let notice = (left_at(token.created)? / 4).clamp(MIN_NOTICE, MAX_NOTICE);
    left_at(now()).filter(|left| *left <= notice)
}
