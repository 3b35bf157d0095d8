//! Detects that a request's token expires soon, so that operators are warned before an external
//! worker loses access.

use std::time::Duration;

use http::HeaderMap;

use super::Identities;
use crate::{
    entries::{TokenHash, now},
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
        let snapshot = self.access_store.snapshot();
        let token = snapshot.tokens.get(&hash)?;
        let left_at = |time| Some(Duration::from_secs(token.expires?.saturating_sub(time)));
        let notice = (left_at(token.created)? / 4).clamp(MIN_NOTICE, MAX_NOTICE);
        left_at(now()).filter(|left| *left <= notice)
    }
}
