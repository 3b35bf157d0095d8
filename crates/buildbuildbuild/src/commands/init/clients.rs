//! How clients reach the cluster that `init` sets up, and the settings for an administrator's shell
//! and for Prometheus.

use std::path::PathBuf;

use super::{assignment, certificates::CA};
use crate::flags::Settings;

/// Bazel and the subcommands have the same flags for a client's certificate.
pub(super) const CLIENT_CERTIFICATE: &str =
    "--tls_client_certificate=client.pem --tls_client_key=client.key";

/// How clients reach the cluster.
pub(super) struct Clients<'a> {
    pub(super) settings: &'a Settings,
    pub(super) private_ca: Option<PrivateCa>,
}

/// What clients must know of the certificates that `init` makes.
pub(super) struct PrivateCa {
    /// The absolute path of the CA's certificate.
    pub(super) path: PathBuf,
    /// The first name in the nodes' certificate.
    pub(super) host: String,
}

impl PrivateCa {
    fn url(&self, scheme: &str, port: u16) -> String {
        match &self.host {
            v6 if v6.contains(':') => format!("{scheme}://[{v6}]:{port}"),
            host => format!("{scheme}://{host}:{port}"),
        }
    }
}

impl Clients<'_> {
    /// The shell's variables with which the subcommands need no flags.
    pub(super) fn admin_env(&self) -> anyhow::Result<String> {
        let token = self.settings.access.header().map(|header| header.value.clone());
        let ca = self.private_ca.as_ref().map(|ca| ca.path.to_string_lossy().into_owned());
        // An empty value replaces that of another cluster, and counts as unset.
        [("BBB_SERVER", Some(self.server())), ("BBB_TOKEN", token), ("BBB_TLS_CERTIFICATE", ca)]
            .into_iter()
            .map(|(name, value)| {
                Ok(format!("export {}", assignment(name, &value.unwrap_or_default())?))
            })
            .collect()
    }

    /// A configuration with the cluster's scrape job. Its paths are relative to itself.
    pub(super) fn prometheus(&self) -> String {
        let settings = self.settings;
        let scheme = if settings.tls.is_some() { "https" } else { "http" };
        let mut job = vec!["job_name: buildbuildbuild".to_owned(), format!("scheme: {scheme}")];
        let mut tls = Vec::from_iter(
            self.private_ca.iter().map(|ca| format!("ca_file: {CA}, server_name: \"{}\"", ca.host)),
        );
        if settings.has_client_ca() {
            tls.push("cert_file: client.pem, key_file: client.key".to_owned());
        }
        if !tls.is_empty() {
            job.push(format!("tls_config: {{{}}}", tls.join(", ")));
        }
        if settings.access.header().is_some() || settings.access.policy.is_some() {
            job.push("authorization: {credentials_file: metrics.token}".to_owned());
        }
        let own = settings.client_address(settings.listen);
        job.push(format!("static_configs:\n      - targets: [\"{own}\"]  # List every node."));
        format!("rule_files: [alerts.yml]\nscrape_configs:\n  - {}\n", job.join("\n    "))
    }

    /// A subcommand as it is typed after reading [`Self::admin_env`].
    pub(super) fn command(&self, words: &str) -> String {
        let line = format!("buildbuildbuild {words}");
        if self.settings.has_client_ca() { format!("{line} {CLIENT_CERTIFICATE}") } else { line }
    }

    pub(super) fn server(&self) -> String {
        let listen = self.settings.listen;
        match &self.private_ca {
            Some(ca) => ca.url("grpcs", listen.port()),
            None => self.settings.grpc_url(listen),
        }
    }

    pub(super) fn web_ui(&self) -> String {
        let Settings { listen, web_ui, .. } = self.settings;
        match &self.private_ca {
            Some(ca) if web_ui.public_url.is_none() && web_ui.listen.is_none() => {
                ca.url("https", listen.port())
            }
            _ => self.settings.web_ui_url(*listen),
        }
    }
}
