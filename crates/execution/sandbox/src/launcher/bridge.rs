//! Sets up a bridge network inside a sandbox's init process: creates the network namespace, waits
//! until the node has attached `slirp4netns` (see `crate::bridge`), and adapts the DNS
//! configuration.

use std::fs;
use std::io::{self, Read as _};
use std::net::Ipv6Addr;
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::time::Duration;

use rustix::io::Errno;
use rustix::mount::UnmountFlags;
use rustix::net::netlink::NETFILTER;
use rustix::net::{AddressFamily, RecvFlags, SocketFlags, SocketType};

use super::containers::InnerNamespaces;
use super::mount_paths::{mount_tmpfs, set_attributes};
use super::netlink;
use super::network;
use crate::bridge_addresses::{
    HOST, INTERFACE, IPV6_NAME_SERVER, RESOLV_CONF, name_servers, with_reachable_servers,
};
use crate::descriptors;
use crate::setup_error::{SetupError, SetupStep, StepContext};

const READY_TIMEOUT: Duration = Duration::from_secs(30);

/// `slirp4netns` has no option for its IPv6 network.
const IPV6_ADDRESS: Ipv6Addr = Ipv6Addr::new(0xfd00, 0, 0, 0, 0, 0, 0, 0x100);
const IPV6_GATEWAY: Ipv6Addr = Ipv6Addr::new(0xfd00, 0, 0, 0, 0, 0, 0, 2);

/// The socket whose other end `slirp4netns` has.
pub(super) struct Connection(UnixStream);

impl Connection {
    /// Moves this init into a new network namespace, and waits until the node has connected it. A
    /// command that runs containers uses the namespace in `inner`.
    pub(super) fn enter(
        inner: Option<&InnerNamespaces>,
        socket: OwnedFd,
    ) -> Result<Self, SetupError> {
        // The action gets IPv6 only if the host has it, because programs would otherwise try IPv6
        // first and fail.
        let has_ipv6 =
            has_global_ipv6(&fs::read_to_string("/proc/net/if_inet6").unwrap_or_default());
        let network = network::enter_new(inner)?;
        // Ignore router advertisements, which would add an address while the command runs.
        let _ = fs::write("/proc/sys/net/ipv6/conf/default/accept_ra", "0");
        let mut socket = UnixStream::from(socket);
        send_netfilter_socket(&socket).during(SetupStep::Firewall)?;
        connect(&mut socket, network, has_ipv6).during(SetupStep::Bridge)?;
        Ok(Self(socket))
    }

    /// Whether `slirp4netns` has ended. The interface can go a moment before the socket.
    pub(super) fn is_lost(&self) -> bool {
        interface_index().is_err()
            || rustix::net::recv(&self.0, &mut [0], RecvFlags::DONTWAIT) != Err(Errno::AGAIN)
    }
}

/// The node writes the rules of this network namespace through that socket (see `crate::firewall`).
fn send_netfilter_socket(node: &UnixStream) -> rustix::io::Result<()> {
    let (family, flags) = (AddressFamily::NETLINK, SocketFlags::CLOEXEC);
    let netfilter = rustix::net::socket_with(family, SocketType::RAW, flags, Some(NETFILTER))?;
    descriptors::send(node, b"!", &[netfilter]).map(drop)
}

fn connect(socket: &mut UnixStream, network: OwnedFd, has_ipv6: bool) -> io::Result<()> {
    let user = fs::File::open("/proc/self/ns/user")?;
    descriptors::send(&*socket, b"!", &[network, user.into()])?;
    socket.set_read_timeout(Some(READY_TIMEOUT))?;
    socket.read_exact(&mut [0])?;
    // A host without IPv6 can still have its name server at `::1`.
    if has_ipv6 || name_servers().contains(&IPV6_NAME_SERVER.into()) {
        netlink::add_address(interface_index()?, IPV6_ADDRESS.into(), 64)?;
    }
    if has_ipv6 {
        netlink::add_default_route(IPV6_GATEWAY)?;
    }
    Ok(())
}

fn interface_index() -> rustix::io::Result<u32> {
    let socket = rustix::net::socket(AddressFamily::INET, SocketType::DGRAM, None)?;
    rustix::net::netdevice::name_to_index(socket, INTERFACE)
}

/// The fourth column of `if_inet6` is the scope of an address.
fn has_global_ipv6(if_inet6: &str) -> bool {
    if_inet6.lines().any(|line| line.split_whitespace().nth(3) == Some("00"))
}

/// Mounts versions of the host's `resolv.conf` and `hosts` whose addresses are reachable through
/// the bridge.
pub(super) fn mount_resolver_files() -> Result<(), SetupError> {
    mount_edited(RESOLV_CONF, with_reachable_servers)?;
    mount_edited("/etc/hosts", |hosts| format!("{hosts}\n{HOST}\thost.docker.internal\n"))
}

fn mount_edited(file: &str, edit: impl Fn(&str) -> String) -> Result<(), SetupError> {
    let Ok(original) = fs::read(file) else { return Ok(()) };
    // `/tmp` is free as scratch space, because the action's own is mounted later.
    let scratch = Path::new("/tmp");
    let edited = scratch.join("edited");
    mount_tmpfs(scratch).during(SetupStep::Bridge)?;
    fs::write(&edited, edit(&String::from_utf8_lossy(&original))).during(SetupStep::Bridge)?;
    rustix::mount::mount_bind(edited, file).during(SetupStep::Bridge)?;
    rustix::mount::unmount(scratch, UnmountFlags::DETACH).during(SetupStep::Bridge)?;
    set_attributes(Path::new(file), libc::MOUNT_ATTR_RDONLY)
}
