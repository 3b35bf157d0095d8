//! How clients reach the cluster that `init` sets up, and the settings for an administrator.

use std::path::{Path, PathBuf};

use bbb_flags::{Flags, Settings};

use super::{assignment, certificates, with_port};

/// Bazel and the subcommands have the same flags for a client's certificate.
pub(super) const CLIENT_CERTIFICATE: &str =
    "--tls_client_certificate=client.pem --tls_client_key=client.key";

/// Is in `admin.env` if the user has named no host for clients.
pub(crate) const PROVISIONAL_ADDRESS: &str =
    "# The first deploy replaces the address of the machine of init by that of its first node.";

/// What the flags say about a private CA (docs/adr/0154-init-turns-tls-on.md).
#[derive(PartialEq, Eq)]
pub(super) enum TlsChoice {
    /// The names of `--tls_names`.
    Named(Vec<String>),
    UnlessOnLoopback,
    /// The user has a certificate, or has turned TLS off.
    NoPrivateCa,
}

impl TlsChoice {
    pub(super) fn of(tls_names: &[String], flags: &Flags) -> anyhow::Result<Self> {
        let has_certificate =
            ["tls_cert", "tls_key"].iter().any(|name| flags.sources.find(name).is_some());
        anyhow::ensure!(
            tls_names.is_empty() || !has_certificate,
            "--tls_names is for a certificate that init makes: leave it out, or --tls_cert and --tls_key"
        );
        Ok(match &*certificates::parse_names(tls_names, /* is_renewal */ false)? {
            [] if has_certificate => Self::NoPrivateCa,
            [] => Self::UnlessOnLoopback,
            [only] if only == "none" => Self::NoPrivateCa,
            names => Self::Named(names.to_vec()),
        })
    }

    pub(super) fn names(&self) -> &[String] {
        if let Self::Named(names) = self { names } else { &[] }
    }

    pub(super) fn private_ca(
        &self,
        dir: &Path,
        settings: &Settings,
    ) -> anyhow::Result<Option<PrivateCa>> {
        let named = self.names().first().cloned();
        let is_provisional = *self == Self::UnlessOnLoopback && !settings.listen.ip().is_loopback();
        let own = is_provisional.then(|| settings.client_address(settings.listen).ip().to_string());
        let path = std::path::absolute(dir.join(certificates::CA))?;
        Ok(named.or(own).map(|host| PrivateCa { path, host, is_provisional }))
    }
}

/// How clients reach the cluster.
pub(super) struct Clients<'a> {
    pub(super) settings: &'a Settings,
    pub(super) private_ca: Option<PrivateCa>,
}

/// What clients must know of the certificates that `init` makes.
pub(super) struct PrivateCa {
    /// The absolute path of the CA's certificate.
    pub(super) path: PathBuf,
    /// The name in the nodes' certificate that clients use.
    pub(super) host: String,
    /// Whether `host` is only the address of this machine, which need not become a node.
    is_provisional: bool,
}

impl PrivateCa {
    fn url(&self, scheme: &str, port: u16) -> String {
        format!("{scheme}://{}", with_port(&self.host, port))
    }
}

impl Clients<'_> {
    pub(super) fn admin_env(&self) -> anyhow::Result<String> {
        let secret = self.settings.access.header().map(|header| &*header.value);
        let ca = self.private_ca.as_ref();
        let mut text = admin_env(&self.server(), secret, ca.map(|ca| &*ca.path))?;
        if ca.is_some_and(|ca| ca.is_provisional) {
            text += &format!("{PROVISIONAL_ADDRESS}\n");
        }
        Ok(text)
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
