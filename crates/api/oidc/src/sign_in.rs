//! The authorization code flow with PKCE (OpenID Connect Core, section 3.1; RFC 7636), as the relying party.

use base64::{Engine as _, engine::general_purpose::URL_SAFE_NO_PAD};
use reqwest::{Method, header::CONTENT_TYPE};
use ring::digest::{SHA256, digest};
use serde::Deserialize;
use url::form_urlencoded::byte_serialize;

use crate::{Claims, Error, Issuer, fetch};

/// How the issuer knows this application.
#[derive(Clone, Copy)]
pub struct Registration<'a> {
    /// The client id, which is also the audience of its tokens.
    pub client_id: &'a str,
    /// `None` for a public client.
    pub client_secret: Option<&'a str>,
    /// The OAuth scopes to ask for, separated by spaces.
    pub scopes: &'a str,
    /// Where the issuer sends the browser afterwards.
    pub redirect_url: &'a str,
}

/// One browser's attempt to sign in: a random text of at least 43 letters and digits, which that browser keeps.
///
/// It is the PKCE verifier, and the state and the nonce derive from it. So any node can finish what another began.
#[derive(Clone, Copy)]
pub struct Attempt<'a>(pub &'a str);

impl Attempt<'_> {
    /// The parameter `state` that must come back.
    pub fn state(self) -> String {
        self.hash("state ")
    }

    fn hash(self, purpose: &str) -> String {
        URL_SAFE_NO_PAD.encode(digest(&SHA256, format!("{purpose}{}", self.0).as_bytes()))
    }
}

#[derive(Deserialize)]
struct TokenResponse {
    id_token: String,
    access_token: String,
}

impl Issuer {
    /// The page of the issuer at which a person signs in.
    ///
    /// # Errors
    /// If the issuer does not answer or has no such page.
    pub async fn sign_in_url(
        &self,
        registration: Registration<'_>,
        attempt: Attempt<'_>,
    ) -> Result<String, Error> {
        let published = self.published().await?;
        let endpoint = published.discovery.authorization_endpoint.as_deref();
        let mut url = endpoint.and_then(fetch::secure_url).ok_or_else(no_sign_in)?;
        url.query_pairs_mut().extend_pairs([
            ("response_type", "code"),
            ("client_id", registration.client_id),
            ("redirect_uri", registration.redirect_url),
            ("scope", registration.scopes),
            ("state", &attempt.state()),
            ("nonce", &attempt.hash("nonce ")),
            ("code_challenge", &attempt.hash("")),
            ("code_challenge_method", "S256"),
        ]);
        Ok(url.into())
    }

    /// Exchanges the `code` with which the browser came back for the claims about the person: those of the ID token,
    /// and further ones from the UserInfo endpoint, where many issuers keep the groups.
    ///
    /// # Errors
    /// If the issuer refuses or does not answer, or its token is not for this attempt.
    pub async fn finish_sign_in(
        &self,
        registration: Registration<'_>,
        attempt: Attempt<'_>,
        code: &str,
    ) -> Result<Claims, Error> {
        let published = self.published().await?;
        let endpoint = published.discovery.token_endpoint.as_deref().ok_or_else(no_sign_in)?;
        let form = serde_urlencoded::to_string([
            ("grant_type", Some("authorization_code")),
            ("code", Some(code)),
            ("redirect_uri", Some(registration.redirect_url)),
            ("code_verifier", Some(attempt.0)),
            ("client_id", registration.client_secret.is_none().then_some(registration.client_id)),
        ]);
        let form = form.map_err(|error| Error::Invalid(error.to_string()))?;
        let tokens: TokenResponse = fetch::json(Method::POST, endpoint, |request| {
            let request =
                request.header(CONTENT_TYPE, "application/x-www-form-urlencoded").body(form);
            // RFC 6749, section 2.3.1.
            let encoded = |text: &str| byte_serialize(text.as_bytes()).collect::<String>();
            match registration.client_secret {
                Some(secret) => {
                    request.basic_auth(encoded(registration.client_id), Some(encoded(secret)))
                }
                None => request,
            }
        })
        .await?;
        let mut claims = self.verify(&tokens.id_token, registration.client_id).await?;
        if claims.get("nonce").and_then(|nonce| nonce.as_str()) != Some(&attempt.hash("nonce ")) {
            return Err(Error::Invalid("the issuer's token is for another sign-in".to_owned()));
        }
        if let Some(endpoint) = &published.discovery.userinfo_endpoint {
            let authorize =
                |request: reqwest::RequestBuilder| request.bearer_auth(&tokens.access_token);
            let more: Claims = fetch::json(Method::GET, endpoint, authorize).await?;
            if more.get("sub") != claims.get("sub") {
                return Err(Error::Invalid("the issuer describes another person".to_owned()));
            }
            for (name, value) in more {
                claims.entry(name).or_insert(value);
            }
        }
        Ok(claims)
    }
}

fn no_sign_in() -> Error {
    Error::Unavailable("the issuer names no https endpoints for signing in".to_owned())
}
