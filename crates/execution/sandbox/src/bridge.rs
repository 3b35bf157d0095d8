//! The node's side of [`Network::Bridge`](crate::Network::Bridge): one `slirp4netns` for each
//! execution, which turns the packets of the action's network namespace into connections of the
//! host.
//!
//! The action's init sends its namespaces over a socket, and the node gives its own end of that
//! socket to `slirp4netns`. That program writes a byte there when it is ready, and exits when the
//! init has gone, also if the node was killed.

use std::os::fd::{AsRawFd, OwnedFd};
use std::path::PathBuf;
use std::process::Stdio;
use std::sync::Arc;
use std::time::Duration;
use std::{env, fs, io};

use rustix::thread::CapabilitySet;
use tokio::io::AsyncReadExt as _;
use tokio::process::{Child, Command};
use tokio::time::timeout;

use crate::bridge_addresses::INTERFACE;
use crate::firewall::{Firewall, Firewalls};
use crate::init_socket::InitSocket;
use crate::{DEFAULT_SEARCH_PATH, Network};

/// From the range for benchmarks (RFC 2544). The default, 10.0.2.0/24, would hide a part of many
/// private networks.
const SUBNET: &str = "198.19.255.0/24";

pub(crate) const PROGRAM: &str = "slirp4netns";

/// The node never forks, so only a shell can give the program descriptors above 2.
const PASS_SOCKET_SCRIPT: &str = r#"exec "$@" 3<&0 4<&0 </dev/null"#;

/// How much of the program's stderr is kept, and how long a failed program may take to close it.
const MAX_MESSAGE_BYTES: u64 = 4096;
const EXIT_TIMEOUT: Duration = Duration::from_secs(1);

/// A running `slirp4netns`. Dropping it kills the program.
pub(crate) struct Bridge {
    child: Child,
    stderr_output: Vec<u8>,
    /// Kept open, because `slirp4netns` opens the namespaces through `/proc`.
    _namespaces: [OwnedFd; 2],
    /// Gets further rules while it is kept.
    pub(crate) firewall: Arc<Firewall>,
}

impl Bridge {
    /// Waits for the init's namespaces and starts the program. `None` if the init exits without
    /// sending them. The network first gets one of `firewalls`.
    pub(crate) async fn start(
        socket: InitSocket,
        kind: Network,
        firewalls: &Firewalls,
    ) -> io::Result<Option<Self>> {
        let Some([netfilter]) = socket.receive().await? else { return Ok(None) };
        let firewall = firewalls.add(netfilter, kind).await?;
        let Some(namespaces) = socket.receive::<2>().await? else { return Ok(None) };
        let fd_folder = fs::canonicalize("/proc/self/fd")?;
        let [network, user] =
            namespaces.each_ref().map(|fd| format!("{}/{}", fd_folder.display(), fd.as_raw_fd()));
        // `--enable-sandbox` needs a root user, which the user namespace of actions lacks. So only
        // a privileged node can use it.
        let is_privileged = rustix::process::geteuid().is_root()
            && rustix::thread::capabilities(None)?.effective.contains(CapabilitySet::SYS_ADMIN);
        let child = Command::new("/bin/sh")
            .args(["-c", PASS_SOCKET_SCRIPT, "sh"])
            .args(is_privileged.then(with_private_mounts).flatten().into_iter().flatten())
            .arg(find_program(PROGRAM)?)
            .args(["--ready-fd=3", "--exit-fd=4", "--configure", "--mtu=65520", "--enable-ipv6"])
            .args(["--cidr", SUBNET, "--enable-seccomp", "--netns-type=path"])
            .args((kind == Network::Internet).then_some("--disable-host-loopback"))
            .arg(if is_privileged {
                "--enable-sandbox".into()
            } else {
                format!("--userns-path={user}")
            })
            .args([&network, INTERFACE])
            .env_clear()
            // Ctrl-C must not reach the program, because the node lets running actions finish.
            .process_group(0)
            .stdin(socket.into_fd()?)
            .stdout(Stdio::null())
            .stderr(Stdio::piped())
            .kill_on_drop(true)
            .spawn()?;
        Ok(Some(Self { child, stderr_output: Vec::new(), _namespaces: namespaces, firewall }))
    }

    /// Returns when the program has ended. Kills it if its firewall fails.
    pub(crate) async fn serve(&mut self) {
        let firewall = Arc::clone(&self.firewall);
        tokio::select! {
            () = self.read_stderr() => {}
            () = firewall.failure.notified() => {
                // Fails only if the program has exited.
                let _ = self.child.start_kill();
            }
        }
    }

    /// Reads the program's stderr to its end. The program would block on a full pipe.
    async fn read_stderr(&mut self) {
        let Some(stderr) = &mut self.child.stderr else { return };
        let free_bytes = MAX_MESSAGE_BYTES.saturating_sub(self.stderr_output.len() as u64);
        let _ = stderr.take(free_bytes).read_to_end(&mut self.stderr_output).await;
        let _ = tokio::io::copy(stderr, &mut tokio::io::sink()).await;
    }

    /// The first error that the program has printed, after a failed start.
    pub(crate) async fn startup_error(mut self) -> Option<io::Error> {
        let _ = timeout(EXIT_TIMEOUT, self.read_stderr()).await;
        let stderr_output = String::from_utf8_lossy(&self.stderr_output);
        let is_routine = |line: &str| line.starts_with("WARNING") || line.contains(" tapfd=");
        let line = stderr_output.lines().find(|line| !is_routine(line))?;
        Some(io::Error::other(format!("{PROGRAM}: {line}")))
    }
}

/// A command prefix that gives the program private mounts; `None` if the machine lacks `unshare`.
/// The sandbox of `slirp4netns` 1.2 fails where `/tmp` is a shared mount, as under systemd.
fn with_private_mounts() -> Option<[PathBuf; 2]> {
    Some([find_program("unshare").ok()?, "--mount".into()])
}

fn find_program(name: &str) -> io::Result<PathBuf> {
    let folders = env::var_os("PATH").unwrap_or_else(|| DEFAULT_SEARCH_PATH.into());
    let found = env::split_paths(&folders).map(|it| it.join(name)).find(|it| it.is_file());
    found.ok_or_else(|| io::Error::other(format!("{name} is not on the worker's PATH")))
}
