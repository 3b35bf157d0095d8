//! Single sign-on for the web UI: the authorization code flow with PKCE (OpenID Connect Core,
//! section 3.1; RFC 7636), as the relying party.

use std::{collections::BTreeMap, fmt};

use base64::{Engine as _, engine::general_purpose::URL_SAFE_NO_PAD};
use reqwest::{Method, header::CONTENT_TYPE};
use ring::digest::{SHA256, digest};
use serde::Deserialize;
use url::form_urlencoded::byte_serialize;

use crate::{
    Claims, Error, Issuer, claims::mark_user_info_failed, fetch, issuer::DiscoveryDocument,
};

/// The parameters of a request for a sign-in that [`ClientRegistration::parameters`] must not have.
pub const RESERVED_PARAMETERS: [&str; 8] = [
    "response_type",
    "client_id",
    "redirect_uri",
    "scope",
    "state",
    "nonce",
    "code_challenge",
    "code_challenge_method",
];
/// How much of an issuer's explanation is quoted.
const MAX_DESCRIPTION_CHARS: usize = 400;
const MAX_CODE_CHARS: usize = 60;

/// This application's OAuth client registration at the issuer.
#[derive(Clone, Copy)]
pub struct ClientRegistration<'a> {
    /// The client id, which is also the audience of its tokens.
    pub client_id: &'a str,
    /// `None` for a public client.
    pub client_secret: Option<&'a str>,
    /// The OAuth scopes to ask for, separated by spaces.
    pub scopes: &'a str,
    /// Further parameters of the request for a sign-in, such as the `resource` of AD FS.
    pub parameters: &'a BTreeMap<String, String>,
    /// Where the issuer sends the browser afterwards.
    pub redirect_url: &'a str,
}

/// One browser's attempt to sign in: a random text of at least 43 letters and digits, which that
/// browser keeps.
///
/// It is the PKCE verifier, and the state and the nonce derive from it. So any node can finish what
/// another began.
#[derive(Clone, Copy)]
pub struct SignInAttempt<'a>(pub &'a str);

impl SignInAttempt<'_> {
    /// The parameter `state` that must come back.
    pub fn state(self) -> String {
        self.hash("state ")
    }

    fn nonce(self) -> String {
        self.hash("nonce ")
    }

    fn code_challenge(self) -> String {
        self.hash("")
    }

    fn hash(self, purpose: &str) -> String {
        URL_SAFE_NO_PAD.encode(digest(&SHA256, format!("{purpose}{}", self.0).as_bytes()))
    }
}

/// An OAuth error response (RFC 6749, sections 4.1.2.1 and 5.2).
#[derive(Debug, Deserialize)]
pub struct OAuthErrorResponse {
    /// A code, such as `invalid_scope`.
    pub error: String,
    /// The issuer's explanation, if it gives one.
    pub error_description: Option<String>,
}

impl fmt::Display for OAuthErrorResponse {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let start = |text: &str, chars| text.chars().take(chars).collect::<String>();
        write!(f, "{:?}", start(&self.error, MAX_CODE_CHARS))?;
        let Some(description) = &self.error_description else { return Ok(()) };
        let one_line = description.split_whitespace().collect::<Vec<_>>().join(" ");
        write!(f, ": {:?}", start(&one_line, MAX_DESCRIPTION_CHARS))
    }
}

#[derive(Deserialize)]
struct TokenResponse {
    id_token: String,
    #[serde(default)]
    access_token: String,
}

impl Issuer {
    /// The page of the issuer at which a person signs in.
    ///
    /// # Errors
    /// If the issuer does not answer or has no such page.
    pub async fn sign_in_url(
        &self,
        registration: ClientRegistration<'_>,
        attempt: SignInAttempt<'_>,
    ) -> Result<String, Error> {
        let metadata = self.metadata().await?;
        let endpoint = metadata.discovery.authorization_endpoint.as_deref();
        let mut url = endpoint.and_then(fetch::secure_url).ok_or_else(no_sign_in)?;
        let values = [
            "code",
            registration.client_id,
            registration.redirect_url,
            registration.scopes,
            &attempt.state(),
            &attempt.nonce(),
            &attempt.code_challenge(),
            "S256",
        ];
        url.query_pairs_mut()
            .extend_pairs(RESERVED_PARAMETERS.into_iter().zip(values))
            .extend_pairs(registration.parameters);
        Ok(url.into())
    }

    /// Exchanges the `code` with which the browser came back for the claims about the person: those
    /// of the ID token, and further ones from the UserInfo endpoint, where many issuers keep the
    /// groups. If that endpoint fails, the claims that the token lacks are
    /// [unknown](crate::ClaimError::NoUserInfo).
    ///
    /// # Errors
    /// If the issuer refuses or does not answer, or its token is not for this attempt.
    pub async fn finish_sign_in(
        &self,
        registration: ClientRegistration<'_>,
        attempt: SignInAttempt<'_>,
        code: &str,
    ) -> Result<Claims, Error> {
        let metadata = self.metadata().await?;
        let endpoint = metadata.discovery.token_endpoint.as_deref().ok_or_else(no_sign_in)?;
        let tokens = exchange_code(endpoint, registration, attempt, code).await?;
        let mut claims = self.verify(&tokens.id_token, registration.client_id).await?;
        if claims.get("nonce").and_then(|nonce| nonce.as_str()) != Some(&attempt.nonce()) {
            return Err(Error::invalid("the issuer's token is for another sign-in"));
        }
        self.add_user_info(&metadata.discovery, &tokens.access_token, &mut claims).await?;
        Ok(claims)
    }

    async fn add_user_info(
        &self,
        discovery: &DiscoveryDocument,
        access_token: &str,
        claims: &mut Claims,
    ) -> Result<(), Error> {
        // Skip the request for Microsoft's AD FS, which alone sets `access_token_issuer`. Its
        // UserInfo endpoint has only the claim `sub`, and refuses access tokens for other
        // resources.
        let endpoint = discovery.userinfo_endpoint.as_ref();
        let Some(endpoint) = endpoint.filter(|_| discovery.access_token_issuer.is_none()) else {
            return Ok(());
        };
        match fetch::json::<Claims>(Method::GET, endpoint, |it| it.bearer_auth(access_token)).await
        {
            Ok(user_info) if user_info.get("sub") != claims.get("sub") => {
                return Err(Error::invalid("the issuer describes another person"));
            }
            Ok(user_info) => {
                for (name, value) in user_info {
                    claims.entry(name).or_insert(value);
                }
            }
            Err(error) => {
                if let Some(left_out) = self.user_info_warnings.admit() {
                    tracing::warn!(
                        id = "user_info_unreadable", issuer = self.url, %error, left_out,
                        "Failed to read the UserInfo of a person; using only the ID token, which may give fewer permissions. The person should sign in again once the issuer answers"
                    );
                }
                // Some issuers put the address into the token, and say only at this endpoint that
                // it is unverified. Without that answer the address cannot be trusted, so it is
                // dropped.
                let mut announced = discovery.claims_supported.as_array().into_iter().flatten();
                if announced.any(|it| it == "email_verified")
                    && !claims.contains_key("email_verified")
                {
                    claims.remove("email");
                }
                mark_user_info_failed(claims);
            }
        }
        Ok(())
    }
}

/// Exchanges the code for tokens. The client's secret goes into a header, and into the form if the
/// issuer refuses that: RFC 6749, section 2.3.1, allows both, and many issuers accept only the one
/// that was registered for the client.
async fn exchange_code(
    endpoint: &str,
    registration: ClientRegistration<'_>,
    attempt: SignInAttempt<'_>,
    code: &str,
) -> Result<TokenResponse, Error> {
    let ClientRegistration { client_id, client_secret, .. } = registration;
    let mut refusals = Vec::new();
    for header_secret in client_secret.map(Some).into_iter().chain([None]) {
        let is_in_form = header_secret.is_none();
        let form = serde_urlencoded::to_string([
            ("grant_type", Some("authorization_code")),
            ("code", Some(code)),
            ("redirect_uri", Some(registration.redirect_url)),
            ("code_verifier", Some(attempt.0)),
            ("client_id", is_in_form.then_some(client_id)),
            ("client_secret", client_secret.filter(|_| is_in_form)),
        ]);
        let form = form.map_err(|error| Error::Invalid(error.to_string()))?;
        let response = fetch::send(Method::POST, endpoint, |request| {
            let request =
                request.header(CONTENT_TYPE, "application/x-www-form-urlencoded").body(form);
            let encoded = |text: &str| byte_serialize(text.as_bytes()).collect::<String>();
            match header_secret {
                Some(secret) => request.basic_auth(encoded(client_id), Some(encoded(secret))),
                None => request,
            }
        })
        .await?;
        let refusal = serde_json::from_slice::<OAuthErrorResponse>(&response.body).ok();
        let Some(refusal) = refusal.filter(|_| matches!(response.status.as_u16(), 400 | 401))
        else {
            return response.json();
        };
        // `invalid_grant` means that the issuer has accepted the client's secret. There is no
        // second attempt then, because a code must not be used twice.
        let is_final = refusal.error == "invalid_grant";
        refusals.push(refusal.to_string());
        if is_final {
            break;
        }
    }
    refusals.dedup();
    Err(Error::Invalid(format!(
        "the issuer gives no token, and answers {}",
        refusals.join(", then ")
    )))
}

fn no_sign_in() -> Error {
    Error::Unavailable("the issuer names no https endpoints for signing in".to_owned())
}
