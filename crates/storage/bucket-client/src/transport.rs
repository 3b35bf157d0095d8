//! Sends the HTTP requests to the bucket, through the environment's proxy or directly as
//! [`NoProxy`] says. An `http://` endpoint works even on a machine without CA certificates.

use std::sync::Arc;

use bbb_outbound::NoProxy;
use object_store::{
    ClientConfigKey, ClientOptions, Error,
    client::{
        HttpClient, HttpConnector as _, HttpError, HttpErrorKind, HttpRequest, HttpResponse,
        ReqwestConnector,
    },
};

#[derive(Debug)]
pub(crate) struct Transport {
    /// Uses the proxy that the environment names, if any.
    default: HttpClient,
    /// The hosts in `NO_PROXY`, and a client without a proxy for them. `reqwest` itself does not
    /// understand all forms of that variable.
    direct: Option<(NoProxy, HttpClient)>,
    /// Why the system's CA certificates could not be loaded. If set, every HTTPS request fails with
    /// it.
    tls_error: Option<Arc<Error>>,
}

impl Transport {
    pub(crate) fn new(mut options: ClientOptions) -> Result<Self, Error> {
        bbb_outbound::crypto::install();
        let connector = ReqwestConnector::default();
        let allows_http =
            options.get_config_value(&ClientConfigKey::AllowHttp).is_some_and(|it| it == "true");
        let mut tls_error = None;
        let default = match connector.connect(&options) {
            Err(error) if allows_http => {
                tls_error = Some(Arc::new(error));
                options = options.with_no_system_certificates(true);
                connector.connect(&options)?
            }
            connected => connected?,
        };
        // `AWS_PROXY_URL` replaces the usual variables, and has its own exceptions.
        let has_own_proxy = options.get_config_value(&ClientConfigKey::ProxyUrl).is_some();
        let mut direct = None;
        if !has_own_proxy && let Some(hosts) = NoProxy::from_env() {
            // `object_store` cannot turn proxies off, but a dummy proxy that excludes all hosts has
            // that effect.
            let options = options.with_proxy_url("http://unused.invalid");
            direct =
                Some((hosts, connector.connect(&options.with_proxy_excludes(NoProxy::ALL_HOSTS))?));
        }
        Ok(Self { default, direct, tls_error })
    }

    pub(crate) async fn send(&self, request: HttpRequest) -> Result<HttpResponse, HttpError> {
        if let (Some(error), Some("https")) = (&self.tls_error, request.uri().scheme_str()) {
            return Err(HttpError::new(HttpErrorKind::Connect, Arc::clone(error)));
        }
        let client = match (&self.direct, request.uri().host()) {
            (Some((hosts, direct)), Some(host)) if hosts.contains(host) => direct,
            _ => &self.default,
        };
        client.execute(request).await
    }
}

#[cfg(test)]
mod tests {
    use std::{env, net::TcpListener, process::Command};

    /// Runs a test of an `http://` bucket and one of STS in a process with only these variables.
    fn assert_reachable_with(variables: [(&str, &str); 2]) {
        let output = Command::new(env::current_exe().unwrap())
            .args(["copies_carry_a_content_length", "each_role_of_a_chain_is_assumed"])
            .env_clear()
            .envs(variables)
            .output();
        let printed = String::from_utf8(output.unwrap().stdout).unwrap();
        assert!(printed.contains("ok. 2 passed"), "{variables:?}: {printed}");
    }

    #[test]
    fn plain_http_needs_no_ca_certificates() {
        let empty = tempfile::tempdir().unwrap();
        assert_reachable_with([
            ("SSL_CERT_FILE", "/dev/null"),
            ("SSL_CERT_DIR", empty.path().to_str().unwrap()),
        ]);
    }

    #[test]
    fn every_form_of_no_proxy_counts() {
        let silent = TcpListener::bind("127.0.0.1:0").unwrap();
        let proxy = format!("http://{}", silent.local_addr().unwrap());
        for list in ["*", "other.test 127.0.0.1"] {
            assert_reachable_with([("HTTP_PROXY", &proxy), ("NO_PROXY", list)]);
        }
    }
}
