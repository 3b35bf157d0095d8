//! Resolves what an administrator types, such as `ci/main` or a token id, to a full identity such
//! as `token:ci/main`, for the subcommands `distrust` and `token revoke`.

use super::Identities;
use crate::identity::{ANONYMOUS, BUILT_IN_KINDS, qualified_name};

impl Identities {
    /// The identity that `typed` stands for: an identity, or the name or id of a token. It may end
    /// in `*`.
    pub fn full_name(&self, typed: &str) -> String {
        let typed = typed.trim();
        let snapshot = self.access_store.snapshot();
        let mut stored = snapshot.tokens.iter().chain(&snapshot.revoked);
        if let Some((_, token)) = stored.find(|(hash, _)| hash.id().eq_ignore_ascii_case(typed)) {
            return token.identity();
        }
        let policy = self.policy();
        let issuers = policy.issuers.keys().map(String::as_str);
        let mut kinds = issuers.chain(BUILT_IN_KINDS).chain([ANONYMOUS]);
        // A pattern such as `ci*` means tokens, unless it could be the start of a kind of identity,
        // as `git*` is for an issuer called `github`.
        match typed.strip_suffix('*') {
            Some(start) if !start.contains(':') && !kinds.any(|kind| kind.starts_with(start)) => {
                format!("token:{typed}")
            }
            _ => qualified_name(typed),
        }
    }

    /// Whether a token, a sign-in or the record of a revoked one has an identity that `pattern`
    /// matches.
    pub fn has_token_of(&self, pattern: &str) -> bool {
        let (snapshot, policy) = (self.access_store.snapshot(), self.policy());
        let stored = snapshot.tokens.values().chain(snapshot.revoked.values());
        let defined = policy.tokens.values().map(|name| format!("token:{name}"));
        let mut all = stored.map(|token| token.identity()).chain(defined);
        all.any(|identity| bbb_rows::InstanceSet::matches(pattern, &identity))
    }
}
