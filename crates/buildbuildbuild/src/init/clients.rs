//! The settings that `init` writes for the cluster's clients: Bazel, an administrator's shell and
//! Prometheus.

use std::path::{Path, PathBuf};

use super::{assignment, certificates::CA, quoted};
use crate::flags::Settings;

/// Bazel and the subcommands have the same flags for a client's certificate.
const CLIENT_CERTIFICATE: &str = "--tls_client_certificate=client.pem --tls_client_key=client.key";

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
    /// With a policy file, the required header is for administrators, and developers get `token`.
    pub(super) fn bazelrc(&self, token: Option<&str>) -> String {
        let settings = self.settings;
        let server = self.server();
        let role = if settings.accepts_actions() { "executor" } else { "cache" };
        let mut options = vec![
            format!("--remote_{role}={server}"),
            format!("--jobs={}", (2 * settings.worker_slots).max(50)),
            "--incompatible_strict_action_env".to_owned(),
            format!("--bes_backend={server}"),
            format!("--bes_results_url={}/i/", self.web_ui()),
        ];
        // Bazel's default of five retries does not outlast a short fault of the bucket.
        let workspace = bbb_client::read_bazelrc(Path::new(".bazelrc")).unwrap_or_default();
        if bbb_client::BazelOptions::with(&workspace, None).last("remote_retries").is_none() {
            options.push("--remote_retries=15".to_owned());
        }
        if token.is_some() {
            options.push("--noremote_upload_local_results".to_owned());
        }
        let header = match (&settings.access.policy, settings.access.header()) {
            (Some(_), _) => {
                Some(format!("{}={}", bbb_access::TOKEN_HEADER, token.unwrap_or("TOKEN")))
            }
            (None, header) => header.map(|header| format!("{}={}", header.name, header.value)),
        };
        if let Some(header) = header {
            let header = shlex::try_quote(&header).unwrap_or_default();
            options.push(format!("--remote_header={header}"));
            options
                .push(format!("--bes_header={header}  # Bazel 4: remove all three --bes_ lines"));
        }
        options.extend(
            self.private_ca.iter().map(|ca| format!("--tls_certificate={}", quoted(&ca.path))),
        );
        if settings.has_client_ca() {
            options.push(CLIENT_CERTIFICATE.to_owned());
        }
        format!("build {}\n", options.join("\nbuild "))
    }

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

    fn server(&self) -> String {
        let listen = self.settings.listen;
        match &self.private_ca {
            Some(ca) => ca.url("grpcs", listen.port()),
            None => self.settings.grpc_url(listen),
        }
    }

    fn web_ui(&self) -> String {
        let Settings { listen, web_ui, .. } = self.settings;
        match &self.private_ca {
            Some(ca) if web_ui.public_url.is_none() && web_ui.listen.is_none() => {
                ca.url("https", listen.port())
            }
            _ => self.settings.web_ui_url(*listen),
        }
    }
}
