//! Assumes the `role_arn` of an AWS profile, by the STS calls AssumeRole and
//! AssumeRoleWithWebIdentity (API version 2011-06-15).

use std::{fs, ops::RangeInclusive};

use bytes::Bytes;
use http::{StatusCode, header::CONTENT_TYPE};
use object_store::{
    aws::{AwsAuthorizer, AwsCredential},
    client::HttpRequestBody,
};
use serde::Deserialize;

use super::{
    profile::ProfileSettings,
    services::{AwsService, AwsServices, status_error},
};
use crate::credentials::{CredentialsError, ExpiringCredentials, parse_time, permanent};

/// The session name of a profile without `role_session_name`.
pub(super) const DEFAULT_SESSION_NAME: &str = "buildbuildbuild";

/// The values of `duration_seconds` that STS accepts.
const DURATION_SECONDS: RangeInclusive<u32> = 900..=43_200;

/// How much of the message of STS an error includes.
const MAX_MESSAGE_BYTES: usize = 400;

/// A role and the parameters of its sessions.
pub(super) struct Role {
    pub(super) arn: String,
    pub(super) session_name: Option<String>,
    external_id: Option<String>,
    duration_seconds: Option<String>,
    needs_mfa: bool,
}

#[derive(Deserialize)]
struct AssumeRoleResponse {
    #[serde(rename = "AssumeRoleResult", alias = "AssumeRoleWithWebIdentityResult")]
    result: AssumeRoleResult,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct AssumeRoleResult {
    credentials: RoleCredentials,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct RoleCredentials {
    access_key_id: String,
    secret_access_key: String,
    session_token: String,
    expiration: String,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct ErrorResponse {
    error: ErrorDetails,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct ErrorDetails {
    code: String,
    message: String,
}

impl Role {
    /// The role `arn` with the parameters in a profile.
    pub(super) fn of(arn: String, settings: &ProfileSettings) -> Self {
        Self {
            arn,
            session_name: settings.get("role_session_name"),
            external_id: settings.get("external_id"),
            duration_seconds: settings.get("duration_seconds"),
            needs_mfa: settings.has("mfa_serial"),
        }
    }

    /// Fails with the reason if AssumeRole cannot succeed with these parameters.
    pub(super) fn checked(self) -> Result<Self, String> {
        if self.needs_mfa {
            return Err("mfa_serial needs a code, which a node cannot ask for; get the keys by a \
                        credential_process"
                .to_owned());
        }
        let is_valid = |text: &String| text.parse().is_ok_and(|it| DURATION_SECONDS.contains(&it));
        if !self.duration_seconds.iter().all(is_valid) {
            let (least, most) = DURATION_SECONDS.into_inner();
            return Err(format!("duration_seconds must be a number from {least} to {most}"));
        }
        Ok(self)
    }

    /// Gets the role's credentials by a call that is signed with `keys`.
    pub(super) async fn assume(
        &self,
        services: &AwsServices,
        keys: &AwsCredential,
    ) -> Result<ExpiringCredentials, CredentialsError> {
        let external_id = ("ExternalId", self.external_id.as_deref());
        let mut request = self.request(services, "AssumeRole", external_id)?;
        AwsAuthorizer::new(keys, "sts", &services.region).try_authorize(&mut request, None)?;
        self.send(services, request, keys.token.as_deref()).await
    }

    /// Gets the role's credentials for the OpenID Connect token in `token_file`.
    pub(super) async fn assume_with_web_identity(
        &self,
        services: &AwsServices,
        token_file: &str,
    ) -> Result<ExpiringCredentials, CredentialsError> {
        let token = fs::read_to_string(token_file).map_err(|error| {
            permanent(format!("cannot read {token_file}: {error}; check web_identity_token_file"))
        })?;
        let token = Some(token.trim());
        let action = "AssumeRoleWithWebIdentity";
        let request = self.request(services, action, ("WebIdentityToken", token))?;
        self.send(services, request, token).await
    }

    /// The unsigned request, with one parameter that only `action` has.
    fn request(
        &self,
        services: &AwsServices,
        action: &str,
        parameter: (&str, Option<&str>),
    ) -> Result<http::Request<HttpRequestBody>, CredentialsError> {
        // Parameters without a value are left out.
        let form = serde_urlencoded::to_string([
            ("Action", Some(action)),
            ("Version", Some("2011-06-15")),
            ("RoleArn", Some(&*self.arn)),
            ("RoleSessionName", self.session_name.as_deref().or(Some(DEFAULT_SESSION_NAME))),
            ("DurationSeconds", self.duration_seconds.as_deref()),
            parameter,
        ])?;
        let url = services.url(AwsService::Sts, &services.region, "/")?;
        let request = http::Request::post(url.as_str());
        Ok(request.header(CONTENT_TYPE, "application/x-www-form-urlencoded").body(form.into())?)
    }

    /// Sends a request that carries `token`, which no error may quote.
    async fn send(
        &self,
        services: &AwsServices,
        request: http::Request<HttpRequestBody>,
        token: Option<&str>,
    ) -> Result<ExpiringCredentials, CredentialsError> {
        let request = request.map(|body| body.as_bytes().cloned().unwrap_or_else(Bytes::new));
        let (status, body) = services.call(AwsService::Sts, request.try_into()?).await?;
        if !status.is_success() {
            return Err(self.refusal(status, &body, token));
        }
        let malformed = || {
            permanent(format!(
                "cannot assume the role {}: the response of STS has no keys; check \
                 AWS_ENDPOINT_URL_STS and AWS_ENDPOINT_URL",
                self.arn
            ))
        };
        // The parser's message is dropped, because it could quote a secret.
        let response: AssumeRoleResponse =
            quick_xml::de::from_reader(&*body).map_err(|_| malformed())?;
        let issued = response.result.credentials;
        let expires = parse_time(&issued.expiration).ok_or_else(malformed)?;
        let keys = AwsCredential {
            key_id: issued.access_key_id,
            secret_key: issued.secret_access_key,
            token: Some(issued.session_token),
        };
        ExpiringCredentials::new(keys, Some(expires))
    }

    fn refusal(&self, status: StatusCode, body: &[u8], token: Option<&str>) -> CredentialsError {
        let response: ErrorResponse = quick_xml::de::from_reader(body).unwrap_or_default();
        let ErrorDetails { code, message } = response.error;
        // After a wrong signature, the later lines repeat the request's headers, which may hold
        // secrets.
        let mut message = message.lines().next().unwrap_or_default().to_owned();
        if let Some(token) = token.filter(|token| !token.is_empty()) {
            message = message.replace(token, "<hidden>");
        }
        message.truncate(message.floor_char_boundary(MAX_MESSAGE_BYTES));
        let remedy = match &*code {
            "AccessDenied" => "check the role's trust policy and external_id",
            "InvalidClientTokenId" | "SignatureDoesNotMatch" | "ExpiredToken" => {
                "check the keys of source_profile or credential_source, and this machine's clock"
            }
            _ => "check the role's settings in the profile",
        };
        let message = format!(
            "cannot assume the role {}: STS answers {} {code} {message}",
            self.arn,
            status.as_u16()
        );
        // STS throttles with the status 400.
        let status = if code == "Throttling" { StatusCode::TOO_MANY_REQUESTS } else { status };
        status_error(status, message.trim_end(), remedy)
    }
}
