//! How clients reach the cluster that `init` sets up, and the settings for an administrator.

use std::path::{Path, PathBuf};

use super::{assignment, with_port};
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
        format!("{scheme}://{}", with_port(&self.host, port))
    }
}

impl Clients<'_> {
    pub(super) fn admin_env(&self) -> anyhow::Result<String> {
        let secret = self.settings.access.header().map(|header| &*header.value);
        admin_env(&self.server(), secret, self.private_ca.as_ref().map(|ca| &*ca.path))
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

/// The shell's variables with which the subcommands need no flags.
pub(crate) fn admin_env(
    server: &str,
    secret: Option<&str>,
    ca: Option<&Path>,
) -> anyhow::Result<String> {
    let ca = ca.map(Path::to_string_lossy);
    // An empty value replaces that of another cluster, and counts as unset.
    [("BBB_SERVER", Some(server)), ("BBB_TOKEN", secret), ("BBB_TLS_CERTIFICATE", ca.as_deref())]
        .into_iter()
        .map(|(name, value)| Ok(format!("export {}", assignment(name, value.unwrap_or_default())?)))
        .collect()
}
