//! Gets the credentials of an AWS profile from IAM Identity Center (SSO).
//!
//! `aws sso login` writes an access token to `~/.aws/sso/cache`, which the call GetRoleCredentials
//! exchanges for credentials. The token of an `sso_session` comes with a refresh token, with which
//! the call CreateToken renews it until the login ends.

use std::{
    fs, io,
    path::PathBuf,
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use bbb_digest::{Digest, Function};
use chrono::{DateTime, SecondsFormat, Utc};
use http::{HeaderValue, StatusCode, header::CONTENT_TYPE};
use object_store::aws::AwsCredential;
use serde::Deserialize;
use serde_json::{Map, Value, json};

use super::{
    profile::{Profile, ProfileSettings},
    services::{AwsService, AwsServices, status_error},
};
use crate::credentials::{
    CredentialsError, ExpiringCredentials, RENEW_BEFORE, parse_time, permanent,
};

/// A role in an account, and the login that grants it.
pub(super) struct SsoRole {
    account_id: String,
    role_name: String,
    region: String,
    token_file: PathBuf,
    /// The remedy for a missing or expired login.
    login_remedy: String,
}

/// The JSON object in a file of the token cache. Unknown fields are written back unchanged.
struct CachedToken(Map<String, Value>);

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct GetRoleCredentialsResponse {
    role_credentials: RoleCredentials,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct RoleCredentials {
    access_key_id: String,
    secret_access_key: String,
    session_token: String,
    /// Milliseconds since the Unix epoch.
    expiration: u64,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct CreateTokenResponse {
    access_token: String,
    /// Seconds.
    expires_in: u32,
    refresh_token: Option<String>,
}

impl SsoRole {
    /// `None` if the profile names neither an account nor a role. An error says which setting is
    /// missing.
    pub(super) fn of(
        profile: &Profile,
        settings: &ProfileSettings,
    ) -> Result<Option<Self>, String> {
        if !settings.has("sso_account_id") && !settings.has("sso_role_name") {
            return Ok(None);
        }
        let lacks =
            |section: &str, name: &str| format!("{section} lacks {name}; run `aws configure sso`");
        let required = |name| settings.get(name).ok_or_else(|| lacks("it", name));
        let (region, cache_key) = match settings.get("sso_session") {
            Some(name) => {
                let session = profile
                    .read_section("sso-session", &name)
                    .map_err(|error| error.to_string())?;
                let section = format!("[sso-session {name}] in the config file is absent or");
                (session.get("sso_region").ok_or_else(|| lacks(&section, "sso_region"))?, name)
            }
            None => (required("sso_region")?, required("sso_start_url")?),
        };
        let folder = profile.sso_cache.as_ref();
        let folder = folder.ok_or("SSO needs the variable HOME to find ~/.aws/sso/cache")?;
        let file_name = Digest::of(Function::Sha1, cache_key.as_bytes()).hex().to_string();
        Ok(Some(Self {
            account_id: required("sso_account_id")?,
            role_name: required("sso_role_name")?,
            region,
            token_file: folder.join(file_name).with_extension("json"),
            login_remedy: format!(
                "run `aws sso login --profile '{}'` as the node's user",
                profile.name
            ),
        }))
    }

    /// Gets the role's credentials with the cached token.
    pub(super) async fn fetch(
        &self,
        services: &AwsServices,
    ) -> Result<ExpiringCredentials, CredentialsError> {
        let Self { account_id, role_name, .. } = self;
        let mut url =
            services.url(AwsService::SsoPortal, &self.region, "/federation/credentials")?;
        url.query_pairs_mut().extend_pairs([("role_name", role_name), ("account_id", account_id)]);
        let token = self.access_token(services).await?;
        let request = http::Request::get(url.as_str()).header("x-amz-sso_bearer_token", token);
        let request = request.body("")?.try_into()?;
        let (status, body) = services.call(AwsService::SsoPortal, request).await?;
        let failed = format!("cannot get the role {role_name} of the account {account_id}");
        if !status.is_success() {
            let remedy = match status {
                StatusCode::UNAUTHORIZED => &self.login_remedy,
                _ => "check sso_account_id and sso_role_name, and that the user has that role",
            };
            return Err(status_error(status, &format!("{failed}: SSO answers {status}"), remedy));
        }
        // The parser's message could quote a secret.
        let response: GetRoleCredentialsResponse = serde_json::from_slice(&body).map_err(|_| {
            permanent(format!("{failed}: the response has no keys; check AWS_ENDPOINT_URL_SSO"))
        })?;
        let issued = response.role_credentials;
        let keys = AwsCredential {
            key_id: issued.access_key_id,
            secret_key: issued.secret_access_key,
            token: Some(issued.session_token),
        };
        ExpiringCredentials::new(
            keys,
            UNIX_EPOCH.checked_add(Duration::from_millis(issued.expiration)),
        )
    }

    /// Reads the token, and renews it if it expires soon.
    async fn access_token(&self, services: &AwsServices) -> Result<HeaderValue, CredentialsError> {
        let unusable = |what: &str| {
            let file = self.token_file.display();
            permanent(format!("the SSO token in {file} {what}; {}", self.login_remedy))
        };
        let malformed = || unusable("is not JSON with accessToken and expiresAt");
        let bytes = fs::read(&self.token_file);
        let bytes = bytes.map_err(|error| unusable(&format!("cannot be read: {error}")))?;
        let mut token = CachedToken(serde_json::from_slice(&bytes).map_err(|_| malformed())?);
        let expires = token.text("expiresAt").and_then(parse_time).ok_or_else(malformed)?;
        let now = SystemTime::now();
        if expires <= now + RENEW_BEFORE {
            let renewed = match token.refresh_request(now) {
                Some(request) => self.renew(services, &request, &mut token).await,
                None => Err(unusable("has expired")),
            };
            // A failed renewal is an error only once the old token has expired.
            if expires <= now {
                renewed?;
            }
        }
        let header = token.text("accessToken").and_then(|text| HeaderValue::from_str(text).ok());
        let mut header = header.ok_or_else(malformed)?;
        header.set_sensitive(true);
        Ok(header)
    }

    /// Renews `token`, and writes it to the cache, because its old refresh token may now be
    /// invalid.
    async fn renew(
        &self,
        services: &AwsServices,
        request: &Value,
        token: &mut CachedToken,
    ) -> Result<(), CredentialsError> {
        let url = services.url(AwsService::SsoOidc, &self.region, "/token")?;
        let post = http::Request::post(url.as_str()).header(CONTENT_TYPE, "application/json");
        let post = post.body(request.to_string())?.try_into()?;
        let (status, body) = services.call(AwsService::SsoOidc, post).await?;
        let Ok(renewed) = serde_json::from_slice::<CreateTokenResponse>(&body) else {
            let message = format!("cannot renew the SSO token: SSO answers {status} and no token");
            return Err(status_error(status, &message, &self.login_remedy));
        };
        let expires = SystemTime::now() + Duration::from_secs(renewed.expires_in.into());
        let expires = DateTime::<Utc>::from(expires).to_rfc3339_opts(SecondsFormat::Secs, true);
        token.0.insert("accessToken".into(), renewed.access_token.into());
        token.0.insert("expiresAt".into(), expires.into());
        token.0.extend(renewed.refresh_token.map(|it| ("refreshToken".to_owned(), it.into())));
        if let Err(error) = self.write(token) {
            tracing::warn!(
                id = "sso_token_not_written",
                file = %self.token_file.display(),
                %error,
                "Failed to write the renewed SSO token; the next renewal may need a new login. Make the file's folder writable for the node's user"
            );
        }
        Ok(())
    }

    /// Replaces the file atomically, because the AWS tools and other nodes read it too.
    fn write(&self, token: &CachedToken) -> io::Result<()> {
        let content = serde_json::to_vec(&token.0)?;
        bbb_textfile::replace(&self.token_file, &content, bbb_textfile::Replacement::default())
    }
}

impl CachedToken {
    fn text(&self, name: &str) -> Option<&str> {
        self.0.get(name)?.as_str()
    }

    /// The body of CreateToken. `None` if the token cannot be renewed.
    fn refresh_request(&self, now: SystemTime) -> Option<Value> {
        // A renewal needs the client id and secret, which expire too.
        parse_time(self.text("registrationExpiresAt")?).filter(|expires| *expires > now)?;
        Some(json!({
            "grantType": "refresh_token",
            "clientId": self.text("clientId")?,
            "clientSecret": self.text("clientSecret")?,
            "refreshToken": self.text("refreshToken")?,
        }))
    }
}
