//! A [`Sandbox`] wrapper that starts `dockerd` before the action's command, with its pulls routed
//! to the registry proxy.
//!
//! A script does that, inside the finished sandbox. The daemon is the client's code, so it must not
//! run while the sandbox still sets up a process.

use std::{
    fs::Permissions,
    io,
    net::TcpListener,
    os::unix::fs::PermissionsExt as _,
    path::{Path, PathBuf},
    sync::Arc,
};

use bbb_dyn_async::dyn_async;
use bbb_sandbox_api::{
    CacheMount, Error, Exit, LoopbackPort, Network, Request, Sandbox, SandboxFeatures, Spawned,
};
use tokio::{fs, sync::mpsc};

const START_SCRIPT: &str = include_str!("start.sh");

/// Above the ephemeral ports, and unlikely to be published by a test.
const PROXY_PORT: u16 = 64999;

/// BuildBuddy's `enable-dockerd-tcp` opens this port. Nothing outside the action can reach it.
const TCP_FLAGS: &str = "--host=unix:///var/run/docker.sock --host=tcp://0.0.0.0:2375 --tls=false";

/// After a test that wrote no `test.xml`, Bazel runs this script with the test's platform
/// properties. It only converts the log, so it gets no daemon.
const BAZEL_REPORT_SCRIPT: &str = "bazel_tools/tools/test/generate-xml.sh";

/// The sandbox of one action with Docker.
pub(crate) struct DaemonSandbox {
    pub(crate) inner: Arc<dyn Sandbox>,
    /// Becomes `/var/lib/docker`. It lies outside the image's overlay, on which Docker would have
    /// to copy every layer.
    pub(crate) data_root: PathBuf,
    pub(crate) listens_on_tcp: bool,
    /// The CA certificate that the daemon is to trust, in PEM.
    pub(crate) proxy_certificate: String,
    /// The sandbox sends the proxy's listening socket here, once it has bound it in the action's
    /// network namespace.
    pub(crate) proxy_listener: mpsc::Sender<TcpListener>,
}

impl DaemonSandbox {
    async fn prepare_folders(&self, request: &Request) -> io::Result<()> {
        // The action has several users, who all need to write to `/tmp`.
        fs::set_permissions(&request.temporary, Permissions::from_mode(0o1777)).await?;
        fs::create_dir(&self.data_root).await?;
        fs::write(self.data_root.join("proxy-ca.pem"), &self.proxy_certificate).await
    }
}

#[dyn_async]
impl Sandbox for DaemonSandbox {
    async fn run(&self, mut request: Request) -> Result<Exit, Error> {
        let prepared = self.prepare_folders(&request).await;
        prepared
            .map_err(|source| Error::Setup { what: "create Docker's folder".into(), source })?;
        if !request.arguments.first().is_some_and(|it| Path::new(it).ends_with(BAZEL_REPORT_SCRIPT))
        {
            let proxy = format!("http://127.0.0.1:{PROXY_PORT}");
            let flags = if self.listens_on_tcp { TCP_FLAGS } else { "" };
            let prefix = ["/bin/sh", "-c", START_SCRIPT, "buildbuildbuild", &proxy, flags];
            request.arguments.splice(..0, prefix.map(Into::into));
        }
        request
            .caches
            .push(CacheMount { folder: self.data_root.clone(), point: "/var/lib/docker".into() });
        request.loopback_port =
            Some(LoopbackPort { number: PROXY_PORT, listener: self.proxy_listener.clone() });
        // The daemon configures interfaces, so it needs a network namespace of its own.
        if request.network == Network::Host {
            request.network = Network::Bridge;
        }
        self.inner.run(request).await
    }

    async fn spawn(&self, _: Request) -> Result<Spawned, Error> {
        Err(Error::Invalid("a persistent worker cannot have Docker".into()))
    }

    async fn bridge_refusal(&self) -> Option<String> {
        self.inner.bridge_refusal().await
    }

    fn features(&self) -> &SandboxFeatures {
        self.inner.features()
    }
}
