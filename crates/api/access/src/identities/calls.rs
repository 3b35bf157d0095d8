//! The tokens with which a worker passes the requests of a `run` command on to the cluster.
//!
//! Such a token names the caller's own credential, sealed with the cluster's secret. Each use
//! applies the current policy to that credential, so the token never has a right that its caller
//! lacks, and is revoked with the caller.

use std::time::Duration;

use base64::{Engine as _, engine::general_purpose::URL_SAFE_NO_PAD};
use bbb_digest::InstanceName;
use bbb_oidc::Claims;
use bbb_telemetry::Client;
use serde::{Deserialize, Serialize};

use super::{Identities, seals::SealedKind};
use crate::{
    Error,
    caller::{Caller, Credential},
    entries::{TOKEN_PREFIX, TokenHash, now},
    identity::Identity,
    policy_file::{Subject, Tokenless, built_in::Proof},
    rights::Rights,
    rules::PolicySource,
    token_headers,
};

pub(super) const CALL_TOKEN_PREFIX: &str = "bbb_call.";

/// Nodes of different releases exchange this as JSON, so its names must not change.
#[derive(Serialize, Deserialize)]
struct CallToken {
    caller: CallerCredential,
    certificate_fingerprint: Option<[u8; 32]>,
    instance: String,
    /// In Unix seconds. Afterwards the token opens no data, but still tells the worker whether the
    /// caller of an idle runner was revoked.
    expires: u64,
}

#[derive(Serialize, Deserialize)]
enum CallerCredential {
    Anonymous,
    Header,
    Certificate(String),
    Token([u8; 32]),
    /// A CI job's token may expire within minutes, so only its claims count.
    Issuer(String, Claims),
    /// No caller: the cluster prepares a spare runner, which may only read.
    Spare,
}

impl Identities {
    /// A token for a call of `caller`, who has shown the verified token in `header`, if any. `None`
    /// while the cluster's secret is missing.
    pub(crate) fn call_token(
        &self,
        (caller, client): (&Caller, &Client),
        header: Option<&[u8]>,
        instance: &InstanceName,
        lifetime: Duration,
    ) -> Option<String> {
        let credential = match caller.credential() {
            Credential::None => CallerCredential::Anonymous,
            Credential::Header(_) => CallerCredential::Header,
            Credential::Certificate => {
                CallerCredential::Certificate(client.certificate_name.as_deref()?.to_owned())
            }
            _ => match token_headers::token(header?)? {
                token if token.starts_with(TOKEN_PREFIX) => {
                    CallerCredential::Token(TokenHash::of(&token).0)
                }
                token => CallerCredential::Issuer(
                    caller.name().split_once(':')?.0.to_owned(),
                    bbb_oidc::unverified_claims(&token)?,
                ),
            },
        };
        self.sealed_call_token(credential, client.certificate_fingerprint, instance, lifetime)
    }

    /// A token with which a spare runner reads `instance`. It is empty in a cluster without tokens.
    /// `None` while the cluster's secret is missing, or if the name would be a pattern for other
    /// instances too.
    pub fn spare_token(&self, instance: &InstanceName, lifetime: Duration) -> Option<String> {
        if self.source() == PolicySource::Flags {
            return Some(String::new());
        }
        if instance.as_str().contains('*') {
            return None;
        }
        self.sealed_call_token(CallerCredential::Spare, None, instance, lifetime)
    }

    fn sealed_call_token(
        &self,
        caller: CallerCredential,
        certificate_fingerprint: Option<[u8; 32]>,
        instance: &InstanceName,
        lifetime: Duration,
    ) -> Option<String> {
        let token = CallToken {
            caller,
            certificate_fingerprint,
            instance: instance.to_string(),
            expires: now().saturating_add(lifetime.as_secs()),
        };
        let sealed =
            self.seal(SealedKind::Call, &any_worker(), &serde_json::to_vec(&token).ok()?)?;
        Some(format!("{CALL_TOKEN_PREFIX}{}", URL_SAFE_NO_PAD.encode(sealed)))
    }

    /// The identity of a call's token without its prefix, and until when that may be cached.
    pub(super) async fn identify_call(&self, sealed: &str) -> Result<(Identity, u64), Error> {
        let open = || {
            let sealed = URL_SAFE_NO_PAD.decode(sealed).ok()?;
            serde_json::from_slice(&self.unseal(SealedKind::Call, &any_worker(), &sealed)?).ok()
        };
        let token: CallToken =
            open().ok_or_else(|| Error::invalid("the token is not that of a call of run"))?;
        let certificate_fingerprint = token.certificate_fingerprint;
        self.check_certificate(&Client { certificate_fingerprint, ..Client::default() })?;
        let identify = |subject| Ok((self.policy().identify(subject)?, u64::MAX));
        let tokenless = |proof, name| {
            let client = Tokenless::new(proof, name);
            Ok((self.policy().identify(Subject::Tokenless(&client))?, u64::MAX))
        };
        let (mut identity, until) = match &token.caller {
            CallerCredential::Anonymous => tokenless(Proof::Nothing, None),
            CallerCredential::Header => tokenless(Proof::RequiredHeader, None),
            CallerCredential::Certificate(name) => tokenless(Proof::Nothing, Some(name)),
            CallerCredential::Token(hash) => self.identify_token(TokenHash(*hash)).await,
            CallerCredential::Issuer(name, claims) => identify(Subject::Claims(name, claims)),
            CallerCredential::Spare => {
                let mut identity = Identity::fixed("header:spare", Rights::READ.with(Rights::RUN));
                for grant in &mut identity.grants {
                    grant.instances = [token.instance.clone()].into();
                }
                Ok((identity, u64::MAX))
            }
        }?;
        if !identity.grant(&token.instance).is_some_and(|it| it.rights.allows_any(Rights::RUN)) {
            return Err(Error::invalid("the caller no longer has the permission run"));
        }
        let is_valid = now() < token.expires;
        let allowed = if is_valid { Rights::OF_RUNNER } else { Rights::NONE };
        // With this right, the worker keeps the firewall of a runner up to date, also an idle one.
        let allowed = allowed.with(Rights::INTERNET);
        for grant in &mut identity.grants {
            grant.rights = grant.rights.intersection(allowed);
        }
        Ok((identity, if is_valid { until.min(token.expires) } else { until }))
    }
}

/// The accepting node does not know which worker gets a call, so the seal names none.
fn any_worker() -> Identity {
    Identity::fixed("header:call", Rights::NONE)
}
