//! A pool of loopback-only network namespaces, used by the launcher and its inits.
//!
//! Creating a network namespace costs more than all other namespaces together, so inits return
//! clean ones to the launcher. Sockets are the only state that an action can create there. They
//! disappear with its processes, except for lingering closed TCP connections. A namespace with any
//! socket left is discarded.

use std::fs;
use std::io::IoSlice;
use std::mem::MaybeUninit;
use std::net::{Ipv4Addr, Ipv6Addr, TcpListener};
use std::os::fd::{AsFd, OwnedFd};

use rustix::net::{
    AddressFamily, RecvFlags, SendAncillaryBuffer, SendAncillaryMessage, SendFlags, SocketFlags,
    SocketType,
};

use super::containers::InnerNamespaces;
use super::identity::ACTION_ID;
use super::{cgroups, netlink};
use crate::setup_error::{SetupError, SetupStep, StepContext};
use crate::{descriptors, sys};

/// The maximum number of idle network namespaces.
const MAX_IDLE: usize = 256;

const LOOPBACK_INDEX: u32 = 1;

/// Further addresses of the loopback interface. With `AI_ADDRCONFIG`, glibc resolves no name, not
/// even `localhost`, for a family whose only address is 127.0.0.1 or ::1.
const SECOND_IPV4: Ipv4Addr = Ipv4Addr::new(127, 0, 0, 2);
const SECOND_IPV6: Ipv6Addr = Ipv6Addr::new(0xfe80, 0, 0, 0, 0, 0, 0, 1);

/// The idle network namespaces, and the socket pair over which inits return them.
pub(crate) struct NetworkPool {
    idle: Vec<OwnedFd>,
    from_inits: OwnedFd,
    to_launcher: OwnedFd,
}

impl NetworkPool {
    pub(crate) fn new() -> Result<Self, SetupError> {
        let (from_inits, to_launcher) = rustix::net::socketpair(
            AddressFamily::UNIX,
            SocketType::SEQPACKET,
            SocketFlags::CLOEXEC,
            None,
        )
        .during(SetupStep::NetworkNamespace)?;
        Ok(NetworkPool { idle: Vec::new(), from_inits, to_launcher })
    }

    /// Receives the namespaces that inits have returned.
    pub(crate) fn collect(&mut self) {
        while let Ok((_, networks)) = cgroups::receive(&self.from_inits, RecvFlags::DONTWAIT) {
            if networks.is_empty() {
                return;
            }
            self.idle.extend(networks);
        }
        self.idle.truncate(MAX_IDLE);
    }

    /// Takes an idle namespace, if there is one.
    pub(crate) fn take(&mut self) -> Option<OwnedFd> {
        self.idle.pop()
    }

    /// Moves this init into `network`, or into a new namespace. Returns the descriptor for
    /// `release`.
    pub(crate) fn enter(&self, network: Option<OwnedFd>) -> Result<OwnedFd, SetupError> {
        if let Some(network) = network {
            sys::setns(network.as_fd(), libc::CLONE_NEWNET, SetupStep::NetworkNamespace)?;
            return Ok(network);
        }
        enter_new(None)
    }

    /// Returns this init's namespace to the launcher if it has no sockets left.
    pub(crate) fn release(&self, network: &OwnedFd) {
        if !has_no_sockets() {
            return;
        }
        let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
        let mut ancillary = SendAncillaryBuffer::new(&mut space);
        let networks = [network.as_fd()];
        ancillary.push(SendAncillaryMessage::ScmRights(&networks));
        // If the socket buffer is full, the namespace is discarded.
        let flags = SendFlags::NOSIGNAL | SendFlags::DONTWAIT;
        let _ =
            rustix::net::sendmsg(&self.to_launcher, &[IoSlice::new(b"n")], &mut ancillary, flags);
    }
}

/// Moves this init into a new network namespace, and sets up its loopback. For a command that runs
/// containers, the launcher has already created that namespace in `inner`.
pub(super) fn enter_new(inner: Option<&InnerNamespaces>) -> Result<OwnedFd, SetupError> {
    match inner {
        Some(inner) => {
            sys::setns(inner.network.as_fd(), libc::CLONE_NEWNET, SetupStep::NetworkNamespace)?;
        }
        None => sys::unshare(libc::CLONE_NEWNET, SetupStep::NetworkNamespace)?,
    }
    let socket = rustix::net::socket_with(
        AddressFamily::INET,
        SocketType::DGRAM,
        SocketFlags::CLOEXEC,
        None,
    )
    .during(SetupStep::Loopback)?;
    sys::bring_up_loopback(socket.as_fd())?;
    configure();
    fs::File::open("/proc/self/ns/net").map(OwnedFd::from).during(SetupStep::NetworkNamespace)
}

/// Listens on a loopback port of this init's network, and sends the socket to `node`.
pub(super) fn send_listener(port: u16, node: &OwnedFd) -> Result<(), SetupError> {
    let listener =
        TcpListener::bind((Ipv4Addr::LOCALHOST, port)).during(SetupStep::LoopbackPort)?;
    descriptors::send(node, b"!", &[listener.into()]).map(drop).during(SetupStep::LoopbackPort)
}

/// Makes ordinary calls work in a new namespace as they do in a container. Best effort: the kernel
/// may lack IPv6, and the node's `/proc/sys` may be read-only.
fn configure() {
    let _ = fs::write("/proc/sys/net/ipv4/ip_unprivileged_port_start", "0");
    let _ = fs::write("/proc/sys/net/ipv4/ping_group_range", format!("{ACTION_ID} {ACTION_ID}"));
    let _ = netlink::add_address(LOOPBACK_INDEX, SECOND_IPV4.into(), 8);
    let _ = netlink::add_address(LOOPBACK_INDEX, SECOND_IPV6.into(), 64);
}

/// Whether this process's network namespace has no sockets, including those in `TIME_WAIT`.
fn has_no_sockets() -> bool {
    ["/proc/net/sockstat", "/proc/net/sockstat6"].into_iter().all(|path| {
        match fs::read_to_string(path) {
            Ok(text) => is_unused(&text),
            // The file does not exist without IPv6.
            Err(error) => path.ends_with('6') && error.kind() == std::io::ErrorKind::NotFound,
        }
    })
}

/// Whether a table such as `TCP: inuse 0 orphan 0 tw 0 alloc 5 mem 0` has no socket of this
/// network.
fn is_unused(sockstat: &str) -> bool {
    sockstat.lines().filter(|line| !line.starts_with("sockets:")).all(|line| {
        let words: Vec<_> = line.split_whitespace().collect();
        words.windows(2).filter(|pair| matches!(pair[0], "inuse" | "tw")).all(|pair| pair[1] == "0")
    })
}

#[cfg(test)]
mod tests {
    use super::is_unused;

    #[test]
    fn lingering_sockets_are_seen() {
        let clean = "sockets: used 7\nTCP: inuse 0 orphan 3 tw 0 alloc 9 mem 0\nUDP: inuse 0 mem 2\nFRAG: inuse 0 memory 0\n";
        assert!(is_unused(clean));
        assert!(!is_unused(&clean.replace("tw 0", "tw 1")));
        assert!(!is_unused(&clean.replace("UDP: inuse 0", "UDP: inuse 1")));
        assert!(is_unused("TCP6: inuse 0\nUDP6: inuse 0\n"));
    }
}
