//! The HTTP client for the AWS services that issue credentials: STS and IAM Identity Center (SSO).

use std::time::Duration;

use bbb_sync::with_causes;
use bytes::Bytes;
use http::StatusCode;
use http_body_util::{BodyExt as _, Limited};
use reqwest::{Certificate, Client, Request, Url, redirect};

use crate::credentials::{CredentialsError, permanent};

/// The limits on one call to a service that issues credentials.
pub(super) const CALL_TIMEOUT: Duration = Duration::from_secs(5);
pub(super) const MAX_RESPONSE_BYTES: usize = 64 << 10;

/// A service that issues credentials or tokens.
#[derive(Clone, Copy)]
pub(super) enum AwsService {
    Sts,
    /// Exchanges the token of `aws sso login` for credentials.
    SsoPortal,
    /// Renews that token.
    SsoOidc,
}

impl AwsService {
    /// The variable that replaces the service's address.
    pub(super) fn variable(self) -> &'static str {
        match self {
            Self::Sts => "AWS_ENDPOINT_URL_STS",
            Self::SsoPortal => "AWS_ENDPOINT_URL_SSO",
            Self::SsoOidc => "AWS_ENDPOINT_URL_SSO_OIDC",
        }
    }

    /// Amazon's endpoint in `region`.
    pub(super) fn default_endpoint(self, region: &str) -> String {
        let host = match self {
            Self::Sts => "sts",
            Self::SsoPortal => "portal.sso",
            Self::SsoOidc => "oidc",
        };
        let domain = if region.starts_with("cn-") { "amazonaws.com.cn" } else { "amazonaws.com" };
        format!("https://{host}.{region}.{domain}")
    }
}

/// The trusted CAs, and the endpoints that the environment sets in place of Amazon's.
pub(super) struct AwsServices {
    /// The CAs to trust besides the system's.
    pub(super) ca_certificates: Vec<Certificate>,
    /// The bucket's region, in which roles are assumed.
    pub(super) region: String,
    pub(super) sts: Option<String>,
    pub(super) sso_portal: Option<String>,
    pub(super) sso_oidc: Option<String>,
}

impl AwsServices {
    /// The URL of `path` at a service.
    pub(super) fn url(
        &self,
        service: AwsService,
        region: &str,
        path: &str,
    ) -> Result<Url, CredentialsError> {
        let configured = match service {
            AwsService::Sts => &self.sts,
            AwsService::SsoPortal => &self.sso_portal,
            AwsService::SsoOidc => &self.sso_oidc,
        };
        let endpoint = configured.clone().unwrap_or_else(|| service.default_endpoint(region));
        let url = Url::parse(&format!("{}{path}", endpoint.trim_end_matches('/'))).ok();
        url.filter(|url| matches!(url.scheme(), "http" | "https")).ok_or_else(|| {
            let variable = service.variable();
            permanent(format!(
                "'{endpoint}' is not the URL of a server; check the region and {variable}"
            ))
        })
    }

    /// Sends a request once, and returns the response's status and body.
    pub(super) async fn call(
        &self,
        service: AwsService,
        request: Request,
    ) -> Result<(StatusCode, Bytes), CredentialsError> {
        let server = request.url().origin().ascii_serialization();
        let called = async {
            let response = self.client(request.url())?.execute(request).await?;
            let (head, body) = http::Response::from(response).into_parts();
            let body = Limited::new(body, MAX_RESPONSE_BYTES).collect().await?;
            Ok((head.status, body.to_bytes()))
        };
        called.await.map_err(|error: CredentialsError| {
            let cause = with_causes(&*error);
            let variable = service.variable();
            format!("the call to {server} failed: {cause}; check the network and {variable}").into()
        })
    }

    /// Calls are rare, so each has its own client. It follows no redirect, because the requests
    /// carry secrets.
    fn client(&self, url: &Url) -> reqwest::Result<Client> {
        bbb_outbound::http_client(url, |builder| {
            builder
                .tls_certs_merge(self.ca_certificates.clone())
                .redirect(redirect::Policy::none())
                .timeout(CALL_TIMEOUT)
                .user_agent(concat!("buildbuildbuild/", env!("CARGO_PKG_VERSION")))
        })
    }
}

/// The error for an unsuccessful status. `remedy` is added unless the service is failing or busy.
pub(super) fn status_error(status: StatusCode, message: &str, remedy: &str) -> CredentialsError {
    if status.is_server_error() || status == StatusCode::TOO_MANY_REQUESTS {
        format!("{message}; try again later").into()
    } else {
        permanent(format!("{message}; {remedy}"))
    }
}
