//! Which server a command calls, and which credential it sends there
//! (docs/adr/0097-a-found-server-gets-no-secret.md).
//!
//! The user names a server explicitly by `--server` or `BBB_SERVER`. A command that looks at builds
//! may also infer one from a link or from `.bazelrc`. Other people write links and rc files, so an
//! inferred server gets only credentials that are known to be meant for that server.

use std::{fs, net::TcpStream, path::Path, sync::Once, time::Duration};

use anyhow::Context as _;
use http::{HeaderMap, HeaderName, Uri};

use crate::{
    address::Address,
    stored_credentials::{StoredCredentials, bearer},
    tls::TlsArgs,
    variables::variable,
    warn,
    workspace::Workspace,
};

/// The default folder of `init` and `deploy`.
pub const CLUSTER_FOLDER: &str = "buildbuildbuild-cluster";

const SERVER_VARIABLE: &str = "BBB_SERVER";
const TOKEN_VARIABLE: &str = "BBB_TOKEN";
const DEFAULT_SERVER: &str = "grpc://127.0.0.1:1234";
/// The port of a node, unless `--port` names another.
pub const DEFAULT_PORT: u16 = 1234;
const LOCAL_NODE_TIMEOUT: Duration = Duration::from_secs(1);

/// How to reach a node. Every subcommand that is a client has these flags.
#[derive(Clone, Debug, PartialEq, Eq, clap::Args)]
pub struct ServerArgs {
    /// Any node: grpc://HOST:PORT, or grpcs://HOST:PORT with TLS [default: BBB_SERVER, that of
    /// your invitation, or grpc://127.0.0.1:1234; commands that look at builds also read their link
    /// and .bazelrc]
    #[arg(long, value_name = "URL")]
    server: Option<String>,
    /// The node's --required_header, or x-build-key=TOKEN [default: the token of login, or else
    /// BBB_TOKEN]
    #[arg(long, value_name = "NAME=VALUE")]
    header: Vec<String>,
    #[command(flatten)]
    pub(crate) tls: TlsArgs,
    #[arg(skip)]
    source: ServerSource,
    /// What `.bazelrc` has for the server. It is sent if there is no other credential.
    #[arg(skip)]
    bazel_headers: Box<HeaderMap>,
}

/// Where the value of `server` comes from.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum ServerSource {
    #[default]
    Flag,
    /// The first argument, where an address without a port and without TLS means port 80.
    Argument,
    Invitation,
    Link,
    Bazelrc,
    AdminFile,
}

impl ServerArgs {
    /// Takes the server from a subcommand's first argument, which is an alternative to `--server`.
    pub(crate) fn or_positional(self, server: Option<String>) -> anyhow::Result<Self> {
        let Some(server) = server else { return Ok(self) };
        anyhow::ensure!(
            self.server.is_none(),
            "{server:?} and --server both name a node: give one"
        );
        Ok(Self { server: Some(server), source: ServerSource::Argument, ..self })
    }

    /// Takes the server from an invitation that is being accepted.
    pub(crate) fn or_invited(self, server: &Address) -> anyhow::Result<Self> {
        let named = self.or_positional(Some(server.to_string()))?;
        Ok(Self { source: ServerSource::Invitation, ..named })
    }

    /// For a command of administrators: without any server or credential, takes both from the
    /// `admin.env` of a folder of `init` in the current folder. An administrator's `BBB_TOKEN` also
    /// comes before an invitation that the same person has accepted for their builds.
    pub(crate) fn or_administered(mut self) -> anyhow::Result<Self> {
        let is_named = self.is_given() || variable(SERVER_VARIABLE).is_some();
        let token = variable(TOKEN_VARIABLE);
        if !self.header.is_empty() {
            return Ok(self);
        }
        if is_named || token.is_some() {
            if is_named && self.stored_credentials()?.is_some_and(|it| it.invited.is_some()) {
                self.header.extend(token.as_deref().map(bearer_header));
            }
            return Ok(self);
        }
        let Ok(admin) = Self::of_admin_file(Path::new(CLUSTER_FOLDER)) else { return Ok(self) };
        self.tls.or_certificate(admin.tls.tls_certificate);
        Ok(Self { server: admin.server, source: admin.source, header: admin.header, ..self })
    }

    /// The server, the secret and the CA of the `admin.env` in a folder of `init`.
    ///
    /// # Errors
    /// If the file cannot be read.
    pub fn of_admin_file(folder: &Path) -> std::io::Result<Self> {
        let text = bbb_textfile::decode(&fs::read(folder.join("admin.env"))?);
        let value = |name| {
            let last = bbb_textfile::assignments(&text).filter(|it| it.name == name).last()?;
            last.value.filter(|value| !value.is_empty())
        };
        let mut tls = TlsArgs::default();
        // The file names the CA by an absolute path, which is wrong in a moved or copied folder.
        let moved = |path: &str| {
            let path = Path::new(path);
            let is_of_init = path.ends_with("ca.pem") && path.with_file_name("admin.env").exists();
            if path.exists() && !is_of_init { path.into() } else { folder.join("ca.pem") }
        };
        tls.or_certificate(value("BBB_TLS_CERTIFICATE").map(moved));
        Ok(Self {
            server: value(SERVER_VARIABLE).map(str::to_owned),
            header: value(TOKEN_VARIABLE).map(bearer_header).into_iter().collect(),
            tls,
            source: ServerSource::AdminFile,
            bazel_headers: Box::default(),
        })
    }

    /// Without `--server`, infers the server from `link` if that is a web UI link, or else from
    /// `.bazelrc` unless `BBB_SERVER` is set.
    pub(crate) fn or_inferred(mut self, link: Option<&str>) -> anyhow::Result<Self> {
        if self.is_given() {
            return Ok(self);
        }
        let link = Address::of_link(link.unwrap_or_default())?;
        if link.is_none() && variable(SERVER_VARIABLE).is_some() {
            return Ok(self);
        }
        let workspace = Workspace::here();
        let has_secret = !self.header.is_empty() || self.tls.has_client_key();
        let source = if link.is_some() { ServerSource::Link } else { ServerSource::Bazelrc };
        let inferred = link.or_else(|| server_from_bazelrc(&workspace, has_secret, has_local_node));
        let Some(inferred) = inferred else { return Ok(self) };
        // Many public repositories have a config for a service that few of their users call.
        if source == ServerSource::Bazelrc
            && workspace.default_server().is_none()
            && self.uses_invitation()
            && !self.has_login_for(&inferred)?
        {
            return Ok(self);
        }
        if !self.address().is_ok_and(|named| named.is_same(&inferred)) {
            if source == ServerSource::Bazelrc {
                anyhow::ensure!(
                    !has_secret,
                    "--header and --tls_client_key are not sent to a server that only .bazelrc names; if they are for it, add --server={inferred}"
                );
                warn(&format!("using {inferred} from .bazelrc"));
            }
            self.server = Some(inferred.to_string());
            self.source = source;
        }
        // A repository that chooses the CA can impersonate the host, so its `--tls_certificate` is
        // not used with the user's own credentials.
        if !has_secret
            && self.stored_credentials()?.is_none()
            && self.token_from_environment().is_none()
        {
            let first = workspace.headers_for_inferred(&inferred).into_iter().next();
            *self.bazel_headers = first.map(|it| it.headers).unwrap_or_default();
            if !self.certificates().is_given() {
                self.tls.or_certificate(workspace.certificate_for(&inferred));
            }
        }
        Ok(self)
    }

    /// Like [`Self::or_inferred`], for a command that uploads the checkout. A server of `.bazelrc`
    /// counts only if the user has chosen it too: by a login, or without any invitation by having
    /// it execute every build.
    pub(crate) fn or_inferred_for_files(self) -> anyhow::Result<Self> {
        let invited = StoredCredentials::invited_server();
        let found = self.or_inferred(None)?;
        let address = found.address()?;
        if !found.is_inferred() || found.has_login_for(&address)? {
            return Ok(found);
        }
        let why = match invited {
            Some(invited) => format!("your invitation is for {invited}"),
            None if Workspace::here().default_executor().is_some_and(|it| it.is_same(&address)) => {
                return Ok(found);
            }
            None => "it does not execute your builds".to_owned(),
        };
        anyhow::bail!(
            "your files are not sent to {address}, because only .bazelrc names it, and {why}; \
             choose a server with --server or {SERVER_VARIABLE}"
        )
    }

    /// Whether the server is that of an invitation, if nothing else names one.
    fn uses_invitation(&self) -> bool {
        self.header.is_empty() && invited_server().is_some()
    }

    /// A login is for a host, but an invitation has chosen only one of its ports.
    fn has_login_for(&self, server: &Address) -> anyhow::Result<bool> {
        let Some(login) = StoredCredentials::read(&server.host)? else { return Ok(false) };
        Ok(match &login.invited {
            Some(invited) => {
                Address::of_bazel_flag(&invited.server).is_some_and(|it| it.is_same(server))
            }
            None => (server.is_tls || !login.needs_tls) && login.allows_port(server.port),
        })
    }

    /// Checks that this client would accept a server with the PEM certificates in `chain`.
    ///
    /// # Errors
    /// If they lack the server's name, or are not from the client's private CA.
    pub fn verify_certificate(&self, chain: &[u8]) -> anyhow::Result<()> {
        self.tls.verify(chain, &self.address()?.host)
    }

    /// Whether `--server` is given.
    pub const fn is_given(&self) -> bool {
        self.server.is_some()
    }

    /// The file of `--tls_certificate`.
    pub fn authorities_file(&self) -> Option<&Path> {
        self.tls.tls_certificate.as_deref()
    }

    /// The file of `--tls_client_key`.
    pub fn client_key(&self) -> Option<&Path> {
        self.tls.tls_client_key.as_deref()
    }

    /// Whether only a link or `.bazelrc` names the server.
    pub(crate) const fn is_inferred(&self) -> bool {
        matches!(self.source, ServerSource::Link | ServerSource::Bazelrc)
    }

    /// The server as it was written, and where, for messages.
    pub(crate) fn url_and_source(&self) -> (String, &'static str) {
        let (url, source) = match (self.server.clone(), self.source) {
            (Some(url), ServerSource::Argument) => (url, "from the command line"),
            (Some(url), ServerSource::Invitation) => (url, "from the invitation"),
            (Some(url), ServerSource::Link) => (url, "from the link"),
            (Some(url), ServerSource::Bazelrc) => (url, "from .bazelrc"),
            (Some(url), ServerSource::AdminFile) => (url, "from admin.env"),
            (Some(url), ServerSource::Flag) => (url, "--server"),
            (None, _) => self.default_url_and_source(),
        };
        (url.trim().to_ascii_lowercase(), source)
    }

    /// A credential that is given without a server is not meant for that of an invitation.
    fn default_url_and_source(&self) -> (String, &'static str) {
        if let Some(url) = variable(SERVER_VARIABLE) {
            return (url, SERVER_VARIABLE);
        }
        match default_server() {
            url if url != DEFAULT_SERVER && self.header.is_empty() => (url, "from your invitation"),
            _ => (DEFAULT_SERVER.to_owned(), "the default of --server and BBB_SERVER"),
        }
    }

    pub(crate) fn address(&self) -> anyhow::Result<Address> {
        let (url, source) = self.url_and_source();
        let usage = || format!("{url} ({source}): use grpc://HOST:PORT or grpcs://HOST:PORT");
        let uri: Uri = url.parse().with_context(usage)?;
        let is_tls = match uri.scheme_str() {
            Some("grpc" | "http") => false,
            Some("grpcs" | "https") => true,
            None => self.tls.is_given(),
            Some(_) => anyhow::bail!(usage()),
        };
        self.tls.refuse_unless(is_tls)?;
        let plain_port = if self.source == ServerSource::Argument { 80 } else { DEFAULT_PORT };
        let authority = uri.authority().with_context(usage)?;
        let host_and_port = authority.as_str().rsplit('@').next();
        // `Uri` takes an invalid port for none, and the default port may be another server's.
        anyhow::ensure!(
            authority.port().is_some() || host_and_port == Some(authority.host()),
            "{url} ({source}): the port must be a number up to 65535"
        );
        let port = authority.port_u16().unwrap_or(if is_tls { 443 } else { plain_port });
        Ok(Address { host: authority.host().to_owned(), port, is_tls })
    }

    /// The stored credentials that may be sent to the server. Credentials stored for TLS are never
    /// sent without TLS.
    pub(crate) fn stored_credentials(&self) -> anyhow::Result<Option<StoredCredentials>> {
        let Address { host, port, is_tls } = self.address()?;
        let stored = StoredCredentials::read(&host)?.filter(|stored| is_tls || !stored.needs_tls);
        Ok(stored.filter(|stored| !self.is_inferred() || stored.allows_port(port)))
    }

    /// The user's credential. Stored credentials take precedence over `BBB_TOKEN`, so that a pull
    /// request's job stays in its own scope even if the CI system sets a shared token for all jobs.
    pub(crate) async fn headers(&self) -> anyhow::Result<HeaderMap> {
        if !self.header.is_empty() {
            let parse = |header: &String| {
                let (name, value) = header.split_once(['=', ':'])?;
                Some((name.trim().parse::<HeaderName>().ok()?, value.trim().parse().ok()?))
            };
            let headers: Option<_> = self.header.iter().map(parse).collect();
            return headers.context("--header: use NAME=VALUE");
        }
        let server = self.address()?;
        if let Some(stored) = self.stored_credentials()? {
            let token = stored.source.token().await?;
            if self.token_from_environment().is_some_and(|variable| variable != token) {
                // Warns only once, because an external worker calls this whenever it renews its
                // credential.
                static WARNING: Once = Once::new();
                let host = server.host;
                let text = format!(
                    "using the login for {host} instead of {TOKEN_VARIABLE}; logout ends it"
                );
                WARNING.call_once(|| warn(&text));
            }
            return bearer(&token);
        }
        if let Some(token) = self.token_from_environment() {
            return bearer(&token).context(TOKEN_VARIABLE);
        }
        if variable(TOKEN_VARIABLE).is_some() {
            warn(&format!(
                "{TOKEN_VARIABLE} is not sent to {server}; if it is for that server, name the server in {SERVER_VARIABLE}"
            ));
        }
        Ok((*self.bazel_headers).clone())
    }

    /// Like `BBB_TOKEN`, the variables for TLS are only for the server that the user names. The CA
    /// of an invitation is for its host.
    pub(crate) fn certificates(&self) -> TlsArgs {
        let mut tls =
            if self.is_inferred() { self.tls.clone() } else { self.tls.clone().or_variables() };
        let stored = self.stored_credentials().ok().flatten();
        tls.or_certificate(stored.and_then(|stored| stored.authorities_file()));
        tls
    }

    /// `BBB_TOKEN` names no host, so it is for the server that the user names.
    fn token_from_environment(&self) -> Option<String> {
        variable(TOKEN_VARIABLE).filter(|_| !self.is_inferred())
    }
}

fn bearer_header(token: &str) -> String {
    format!("authorization=Bearer {token}")
}

/// The server of the workspace's builds, or `None` for the default.
///
/// A node on this machine is preferred to a server that the user may not mean: one that needs a
/// `--config`, one outside of a workspace, and any for a command with a credential among its flags.
fn server_from_bazelrc(
    workspace: &Workspace,
    has_secret: bool,
    has_local_node: impl Fn() -> bool,
) -> Option<Address> {
    if let Some(problem) = &workspace.problem {
        warn(&format!("using {}, because {problem}", default_server()));
        return None;
    }
    let usual = workspace.default_server();
    let is_clearly_meant = usual.is_some() && workspace.has_workspace_file && !has_secret;
    let servers = usual.map_or_else(|| workspace.servers_of_configs(), |it| vec![it]);
    match &servers[..] {
        [] => None,
        [only] if is_clearly_meant || only.to_string() == DEFAULT_SERVER || !has_local_node() => {
            Some(only.clone())
        }
        [only] if only.to_string() == default_server() => None,
        _ => {
            let names = Vec::from_iter(servers.iter().map(Address::to_string)).join(", ");
            warn(&format!(
                "using {}; give --server for one of .bazelrc: {names}",
                default_server()
            ));
            None
        }
    }
}

fn default_server() -> String {
    invited_server().unwrap_or_else(|| DEFAULT_SERVER.to_owned())
}

fn invited_server() -> Option<String> {
    StoredCredentials::invited_server().filter(|_| variable(TOKEN_VARIABLE).is_none())
}

fn has_local_node() -> bool {
    TcpStream::connect_timeout(&([127, 0, 0, 1], DEFAULT_PORT).into(), LOCAL_NODE_TIMEOUT).is_ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_absent_port_becomes_the_default() {
        for (text, expected) in [
            ("grpc://node:65535", Some(65535)),
            ("grpc://node", Some(1234)),
            ("grpcs://user:secret@node/", Some(443)),
            ("grpc://[::1]", Some(1234)),
            ("grpc://[::1]:80", Some(80)),
            ("grpc://node:65536", None),
            ("grpcs://node:80x", None),
            ("grpc://[::1]:-1", None),
            ("grpc://node:", None),
            ("node:node", None),
        ] {
            let server = ServerArgs {
                server: Some(text.to_owned()),
                header: Vec::new(),
                tls: TlsArgs::default(),
                source: ServerSource::Flag,
                bazel_headers: Box::default(),
            };
            assert_eq!(server.address().ok().map(|it| it.port), expected, "{text}");
        }
    }

    #[test]
    fn the_server_is_bazels_unless_that_is_in_doubt() {
        let config = "build:remote --remote_executor=a\nbuild:ci --config=remote\n";
        // The last two columns are the host without a node on this machine, and with one.
        for (text, has_secret, alone, beside_a_node) in [
            ("build --jobs=1", false, "", ""),
            ("common --bes_backend=c --remote_cache b --remote_executor=a", false, "a", "a"),
            ("build --remote_cache=a", true, "a", ""),
            (config, false, "a", ""),
            (&format!("{config}build:other --remote_cache=b"), false, "", ""),
            (&format!("{config}build --config=ci"), false, "a", "a"),
            (&format!("{config}build --config=ci --remote_executor=b"), false, "b", "b"),
            ("build --remote_cache=a\ncommon --remote_cache=b", false, "a", "a"),
            ("build --remote_cache=a\nbuild --remote_cache=", false, "", ""),
            ("build --remote_cache=a\ntry-import absent\ntry-import /dev/zero", false, "a", "a"),
            ("build --remote_cache=a\nimport absent", false, "", ""),
        ] {
            let workspace = Workspace::of_texts(text, "");
            let hosts = [false, true].map(|has_node| {
                server_from_bazelrc(&workspace, has_secret, || has_node).map(|it| it.host)
            });
            assert_eq!(hosts.map(Option::unwrap_or_default), [alone, beside_a_node], "{text}");
        }
    }
}
