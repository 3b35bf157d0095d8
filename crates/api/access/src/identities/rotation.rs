//! The last step of `deploy --rotate`: the cluster replaces its signing key, and revokes the
//! administrator's old secrets, which a machine that the deploy has skipped still has.

use bbb_rows::AuditEvent;

use super::Identities;
use crate::{
    Error,
    caller::Caller,
    entries::{StoredToken, TokenHash, TokenKind, now},
};

impl Identities {
    /// Signs with a new key from now on, and refuses the values of `--required_header` with these
    /// hashes. The old keys are still accepted.
    ///
    /// # Errors
    /// If the store fails.
    pub async fn begin_rotation(
        &self,
        by: &Caller,
        old_secrets: &[TokenHash],
    ) -> Result<(), Error> {
        for hash in old_secrets {
            let record = StoredToken {
                kind: TokenKind::Named,
                name: "required_header".to_owned(),
                created: now(),
                created_by: by.name().to_owned(),
                expires: None,
                person: None,
            };
            self.access_store.put_revocation(*hash, record).await?;
            let detail = format!("a value of --required_header, id {}", hash.id());
            self.audit.record(by, AuditEvent::TokenRevoked, &detail).await;
        }
        self.access_store.add_first_key().await
    }

    /// Deletes all signing keys but the newest. That ends the sessions, share links and leases that
    /// they have signed.
    ///
    /// # Errors
    /// If the store fails.
    pub async fn finish_rotation(&self) -> Result<(), Error> {
        self.access_store.catch_up().await?;
        self.access_store.delete_later_keys().await
    }

    /// Whether a rotation has revoked the secret with this hash.
    pub(crate) fn is_rotated_out(&self, secret: TokenHash) -> bool {
        self.access_store.snapshot().revoked.contains_key(&secret)
    }
}
