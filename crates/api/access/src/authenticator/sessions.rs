//! Finds the browser session of a request, and ends it. Times are in Unix seconds.

use bbb_rows::AuditEvent;
use http::HeaderMap;

use super::{Authenticator, SESSION_COOKIE, SharedSecret, cookies};
use crate::{Audit, Caller, Error, Identity, Rights, signed_token::TokenPurpose};

/// A browser has one session cookie, or a few if other hosts of its domain set one too.
const MAX_COOKIES: usize = 4;

impl Authenticator {
    /// The expiry to give a new session that may last until `latest`.
    pub fn session_expiry(&self, latest: u64) -> u64 {
        self.identities.sign_outs().unused_expiry(latest)
    }

    /// Ends the sessions whose cookies are in `headers`. The credential with which a session began
    /// stays valid, and so do its other sessions.
    ///
    /// # Errors
    /// If the end cannot be stored. A copy of the cookie then stays valid.
    pub async fn sign_out(
        &self,
        (visitor, audit): (&Caller, &Audit),
        headers: &HeaderMap,
        now: u64,
    ) -> Result<(), Error> {
        for cookie in self.session_cookies(headers).take(MAX_COOKIES).collect::<Vec<_>>() {
            let caller = match self.token_session(cookie, now).await {
                Some(caller) => caller.with_address(visitor.address),
                None => match self.secret_of(cookie, now) {
                    Some(secret) => {
                        let identity = Identity::fixed(secret.identity(), Rights::NONE);
                        Caller { identity: Some(identity.into()), ..visitor.clone() }
                    }
                    None => continue,
                },
            };
            if self.identities.signed_in_until(&caller).is_some() {
                // A session from the issuer is stored, so it is deleted instead.
                self.identities.sign_out(&caller, headers).await?;
            } else {
                self.identities.sign_outs().add(cookie, caller.name()).await?;
                audit.record(&caller, AuditEvent::SignedOut, "browser").await;
            }
        }
        Ok(())
    }

    /// The session cookies of a request, except those that were signed out.
    pub(super) fn session_cookies<'a>(
        &'a self,
        headers: &'a HeaderMap,
    ) -> impl Iterator<Item = &'a str> {
        let has_ended = |cookie| self.identities.sign_outs().contains(cookie);
        cookies(headers, SESSION_COOKIE).filter(move |cookie| !has_ended(*cookie))
    }

    /// The configured header with whose value the session of `cookie` began.
    pub(super) fn secret_of(&self, cookie: &str, now: u64) -> Option<&SharedSecret> {
        self.web_ui_secrets()
            .iter()
            .find(|secret| secret.key.accepts(cookie, TokenPurpose::Session, now))
    }

    /// The visitor whose session began with a token or at the issuer.
    pub(super) async fn token_session(&self, cookie: &str, now: u64) -> Option<Caller> {
        let visitor = self.identities()?.session(cookie, now).await?;
        // That call may have read the store, and so have learnt of the sign-out.
        (!self.identities.sign_outs().contains(cookie)).then_some(visitor)
    }
}
