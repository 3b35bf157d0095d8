//! Chooses among several credentials in one request.
//!
//! Bazel sends the headers of a `.bazelrc` in addition to the token of a CI job or a person. The
//! order of precedence is: a token in `Authorization`, a token in another header, a shared secret
//! such as `--required_header`, the client certificate. Only tokens of the cluster or of its OIDC
//! issuers take part in this choice, because proxies put their own values into `Authorization` too.

use bbb_telemetry::Client;
use http::HeaderMap;

use super::Authenticator;
use crate::{
    Error,
    caller::{Caller, Credential},
    identities::Identities,
    token_headers::{self, TokenHeader},
};

/// How many ignored tokens `whoami` names.
const MAX_NAMED_TOKENS: usize = 4;

impl Authenticator {
    /// Describes, for `whoami`, the credentials of a request that were ignored in favour of the one
    /// that gave `caller`.
    pub async fn unused_credentials(
        &self,
        caller: &Caller,
        headers: &HeaderMap,
        client: &Client,
    ) -> Vec<String> {
        let mut unused = Vec::new();
        for token in self.tokens(headers).take(1 + MAX_NAMED_TOKENS) {
            let name = name_of(&self.identities, token).await;
            if name != caller.name() {
                unused.push(format!("{name} in the header {}", token.header));
            }
        }
        let secrets = self.secrets.iter().filter(|it| it.header.is_in(headers));
        for secret in secrets.filter(|it| it.identity() != caller.name()) {
            let name = secret.identity();
            unused.push(format!("{name} in the header {}", secret.header.name()));
        }
        if let Some(name) = &client.certificate_name
            && caller.credential != Credential::Certificate
        {
            unused.push(format!("certificate:{name}"));
        }
        unused
    }

    /// The header value with the token of the highest precedence, if the request has any token.
    ///
    /// # Errors
    /// If two tokens of the same rank stand for different callers. Their order does not tell which
    /// one is meant.
    pub(super) async fn chosen_token<'a>(
        &self,
        headers: &'a HeaderMap,
    ) -> Result<Option<&'a [u8]>, Error> {
        let mut tokens = self.tokens(headers);
        let Some(first) = tokens.next() else { return Ok(None) };
        let same_rank: Vec<_> = tokens
            .filter(|other| {
                other.is_authorization() == first.is_authorization() && other.value != first.value
            })
            .collect();
        for other in same_rank {
            Box::pin(refuse_unless_same_identity(&self.identities, [first, other])).await?;
        }
        Ok(Some(first.value))
    }

    /// The values that claim to be tokens of the cluster or of one of its issuers, those in
    /// `Authorization` first.
    fn tokens<'a>(&self, headers: &'a HeaderMap) -> impl Iterator<Item = TokenHeader<'a>> {
        token_headers::all(headers).filter(move |it| {
            let is_secret =
                |text| self.secrets.iter().any(|secret| secret.header.is_carried_by(text));
            !is_secret(it.value) && self.identities.recognises(it.value)
        })
    }
}

async fn refuse_unless_same_identity(
    identities: &Identities,
    [one, other]: [TokenHeader<'_>; 2],
) -> Result<(), Error> {
    let verified = async |token: TokenHeader<'_>| match identities.identify(token.value).await {
        Err(fault @ Error::Unavailable(_)) => Err(fault),
        outcome => Ok(outcome),
    };
    if verified(one).await? == verified(other).await? {
        return Ok(());
    }
    Err(Error::Invalid(format!(
        "the request has two credentials, {} in the header {} and {} in the header {}; send only one \
         (Bazel sends every --remote_header and --bes_header, also those of .bazelrc)",
        name_of(identities, one).await,
        one.header,
        name_of(identities, other).await,
        other.header
    )))
}

async fn name_of(identities: &Identities, token: TokenHeader<'_>) -> String {
    match identities.identify(token.value).await {
        Ok(identity) => identity.name().to_string(),
        Err(why) => format!("a token that is refused ({why})"),
    }
}
