//! Container credentials from `AWS_CONTAINER_CREDENTIALS_FULL_URI` without a token file.
//!
//! `object_store` ignores that combination and asks the machine's metadata service, which would
//! give the machine's role instead of the container's. The rules are those of the "container
//! credential provider" in the reference of the AWS SDKs.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use bbb_dyn_async::dyn_async;
use http::{HeaderValue, Uri, header::AUTHORIZATION};
use http_body_util::{BodyExt as _, Limited};
use object_store::{
    ClientOptions,
    aws::AwsCredential,
    client::{HttpClient, HttpConnector as _, HttpRequest, HttpRequestBody},
};
use serde::Deserialize;

use super::services::{CALL_TIMEOUT, MAX_RESPONSE_BYTES};
use crate::{
    BucketError,
    credentials::{CredentialsError, ExpiringCredentials, FetchCredentials, parse_time},
    wire::BucketConnector,
};

/// The agents of ECS and EKS. Besides loopback, only they may be called without TLS.
const AGENTS: [IpAddr; 3] = [
    IpAddr::V4(Ipv4Addr::new(169, 254, 170, 2)),
    IpAddr::V4(Ipv4Addr::new(169, 254, 170, 23)),
    IpAddr::V6(Ipv6Addr::new(0xfd00, 0xec2, 0, 0, 0, 0, 0, 0x23)),
];

/// Fetches the credentials of a container.
pub(super) struct ContainerSource {
    uri: Uri,
    token: Option<HeaderValue>,
    client: HttpClient,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct ContainerResponse {
    access_key_id: String,
    secret_access_key: String,
    token: Option<String>,
    expiration: Option<String>,
}

impl ContainerSource {
    /// Checks the values of the variables. Sends no request.
    pub(super) fn new(
        uri: &str,
        token: Option<&str>,
        connector: &BucketConnector,
    ) -> Result<Self, BucketError> {
        let invalid = |what: &str| BucketError::Settings { what: what.to_owned() };
        let uri = uri.parse().ok().filter(is_allowed).ok_or_else(|| {
            invalid(
                "AWS_CONTAINER_CREDENTIALS_FULL_URI must be an https:// URL, or an http:// URL of a \
                 loopback address or of the agent of ECS or EKS",
            )
        })?;
        let token = token.map(HeaderValue::from_str).transpose();
        let token = token
            .map_err(|_| invalid("AWS_CONTAINER_AUTHORIZATION_TOKEN has a control character"))?;
        let options = ClientOptions::new().with_allow_http(true).with_timeout(CALL_TIMEOUT);
        let client = connector.connect(&options).map_err(|error| invalid(&error.to_string()))?;
        Ok(Self { uri, token, client })
    }
}

#[dyn_async]
impl FetchCredentials for ContainerSource {
    async fn fetch(&self) -> Result<ExpiringCredentials, CredentialsError> {
        let mut request = HttpRequest::new(HttpRequestBody::empty());
        *request.uri_mut() = self.uri.clone();
        request.headers_mut().extend(self.token.clone().map(|token| (AUTHORIZATION, token)));
        let response = self.client.execute(request).await?;
        if !response.status().is_success() {
            return Err(format!("the server answers {}", response.status()).into());
        }
        let body = Limited::new(response.into_body(), MAX_RESPONSE_BYTES).collect().await?;
        // The parser's message could quote a secret.
        let issued: ContainerResponse = serde_json::from_slice(&body.to_bytes())
            .map_err(|_| "the answer is not JSON with AccessKeyId and SecretAccessKey")?;
        let expires = issued.expiration.map(|text| {
            parse_time(&text).ok_or("the answer has an Expiration that is not in RFC 3339")
        });
        let keys = AwsCredential {
            key_id: issued.access_key_id,
            secret_key: issued.secret_access_key,
            token: issued.token,
        };
        ExpiringCredentials::new(keys, expires.transpose()?)
    }
}

fn is_allowed(uri: &Uri) -> bool {
    let host = uri.host().unwrap_or_default().trim_matches(['[', ']']);
    let is_local = |address: IpAddr| address.is_loopback() || AGENTS.contains(&address);
    match uri.scheme_str() {
        Some("https") => true,
        Some("http") => host == "localhost" || host.parse().is_ok_and(is_local),
        _ => false,
    }
}
