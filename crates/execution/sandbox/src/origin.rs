//! Finds out whether a TCP connection from this machine was made in a sandbox.
//!
//! An action with the host's network, or with a bridge, connects from the same addresses as the
//! machine's users. So the kernel is asked for the client's socket (sock_diag(7)), and `/proc` for
//! the process that has it open. The sandboxes of all workers on this machine count.

use std::fs;
use std::net::{IpAddr, SocketAddr};
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use rustix::net::{AddressFamily, RecvFlags, SendFlags, SocketFlags, SocketType, netlink};

use crate::{bridge, launcher};

/// From `linux/sock_diag.h`.
const SOCK_DIAG_BY_FAMILY: u16 = 20;
const NLMSGHDR_BYTES: usize = 16;
/// The offsets of `idiag_uid` and `idiag_inode` in a response.
const UID_OFFSET: usize = NLMSGHDR_BYTES + 64;
const INODE_OFFSET: usize = NLMSGHDR_BYTES + 68;

/// The most ancestors of a process that are looked at.
const MAX_ANCESTORS: usize = 256;

/// A socket as the kernel reports it.
struct Socket {
    uid: u32,
    inode: u32,
}

/// The lines of `/proc/PID/status` that matter here.
struct ProcessStatus {
    name: String,
    parent: u32,
    /// Whether it is in a pid namespace below that of this process.
    is_nested: bool,
}

/// Whether the open connection from `client` to `server` was made by another program of this
/// machine, outside all sandboxes. False if its socket or process cannot be found, because an
/// action can hide both. Blocks on reading `/proc`.
pub fn is_outside_sandboxes(client: SocketAddr, server: SocketAddr) -> bool {
    // A socket that its process has closed has no inode.
    let Some(socket) = find_socket(client, server).filter(|socket| socket.inode != 0) else {
        return false;
    };
    if launcher::ACTION_HOST_IDS.contains(&socket.uid) {
        return false;
    }
    match find_process(&socket) {
        // This process connects only for its clients.
        Some(pid) => pid != std::process::id() && has_no_launcher_above(pid),
        // The processes of other users are hidden, and none of them is an action of this user.
        None => socket.uid != rustix::process::geteuid().as_raw(),
    }
}

fn find_socket(client: SocketAddr, server: SocketAddr) -> Option<Socket> {
    let family = AddressFamily::NETLINK;
    let protocol = Some(netlink::SOCK_DIAG);
    let kernel =
        rustix::net::socket_with(family, SocketType::DGRAM, SocketFlags::CLOEXEC, protocol).ok()?;
    rustix::net::send(&kernel, &diag_request(client, server), SendFlags::empty()).ok()?;
    // The kernel has answered within the call. The attributes after the message are cut off.
    let mut response = [0; INODE_OFFSET + 4];
    let (length, _) = rustix::net::recv(&kernel, &mut response, RecvFlags::DONTWAIT).ok()?;
    let number = |offset: usize| Some(u32::from_ne_bytes(*response[offset..].first_chunk()?));
    let is_found = length == response.len()
        && response[4..6] == SOCK_DIAG_BY_FAMILY.to_ne_bytes()
        // Without such a connection, the kernel reports a socket that listens on the client's port.
        && response[NLMSGHDR_BYTES + 6..][..2] == server.port().to_be_bytes();
    is_found.then_some(Socket { uid: number(UID_OFFSET)?, inode: number(INODE_OFFSET)? })
}

/// An `nlmsghdr` and an `inet_diag_req_v2` that ask for one socket.
fn diag_request(client: SocketAddr, server: SocketAddr) -> Vec<u8> {
    let padded = |address: SocketAddr| match address.ip().to_canonical() {
        IpAddr::V4(address) => [&address.octets()[..], &[0; 12]].concat(),
        IpAddr::V6(address) => address.octets().to_vec(),
    };
    let family = if client.ip().to_canonical().is_ipv4() { libc::AF_INET } else { libc::AF_INET6 };
    let interface = if let SocketAddr::V6(client) = client { client.scope_id() } else { 0 };
    let body: [&[u8]; 8] = [
        &[family as u8, libc::IPPROTO_TCP as u8, 0, 0],
        // All states.
        &[0xff; 4],
        &client.port().to_be_bytes(),
        &server.port().to_be_bytes(),
        &padded(client),
        &padded(server),
        &interface.to_ne_bytes(),
        // `INET_DIAG_NOCOOKIE`.
        &[0xff; 8],
    ];
    let body = body.concat();
    let message: [&[u8]; 5] = [
        &((NLMSGHDR_BYTES + body.len()) as u32).to_ne_bytes(),
        &SOCK_DIAG_BY_FAMILY.to_ne_bytes(),
        &(libc::NLM_F_REQUEST as u16).to_ne_bytes(),
        // The sequence number and the port.
        &[0; 8],
        &body,
    ];
    message.concat()
}

/// A process that has `socket` open. Clients tend to be young, so the highest pids come first.
fn find_process(socket: &Socket) -> Option<u32> {
    let target = format!("socket:[{}]", socket.inode);
    let has_socket = |pid: &u32| {
        let folder = format!("/proc/{pid}/fd");
        let is_socket = |entry: fs::DirEntry| {
            fs::read_link(entry.path()).is_ok_and(|link| link == Path::new(&target))
        };
        fs::metadata(&folder).is_ok_and(|metadata| metadata.uid() == socket.uid)
            && fs::read_dir(&folder).is_ok_and(|entries| entries.flatten().any(is_socket))
    };
    let entries = fs::read_dir("/proc").ok()?.flatten();
    let pids = Vec::from_iter(entries.filter_map(|entry| entry.file_name().to_str()?.parse().ok()));
    pids.into_iter().rev().find(has_socket)
}

/// Every process of an action descends from a launcher, because orphans stay in their sandbox. The
/// program of a bridge counts as part of its sandbox.
fn has_no_launcher_above(mut pid: u32) -> bool {
    // Only outside all pid namespaces is it certain that a hidden parent is no launcher.
    let mut may_end = false;
    for _ in 0..MAX_ANCESTORS {
        let Some(status) = ProcessStatus::of(pid) else { return may_end };
        if status.name == bridge::PROGRAM || is_launcher(pid) {
            return false;
        }
        may_end = !status.is_nested;
        pid = status.parent;
    }
    false
}

fn is_launcher(pid: u32) -> bool {
    let words = fs::read(format!("/proc/{pid}/cmdline")).unwrap_or_default();
    words.split(|byte| *byte == 0).nth(1) == Some(launcher::ARGUMENT.as_bytes())
}

impl ProcessStatus {
    /// `None` if the process is gone or hidden, and for the pid 0 that is the parent of the first.
    fn of(pid: u32) -> Option<Self> {
        let bytes = fs::read(format!("/proc/{pid}/status")).ok()?;
        let text = String::from_utf8_lossy(&bytes);
        let field = |name| text.lines().find_map(|line| line.strip_prefix(name)).map(str::trim);
        Some(Self {
            name: field("Name:")?.to_owned(),
            parent: field("PPid:")?.parse().ok()?,
            is_nested: field("NSpid:").is_some_and(|pids| pids.contains('\t')),
        })
    }
}

#[cfg(test)]
mod tests {
    use std::net::{TcpListener, TcpStream};
    use std::process::{Command, Stdio};

    use super::*;

    /// Judges the connection of a shell whose parent has the first argument `argument`.
    fn is_shell_outside(argument: &str) -> bool {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let folder = tempfile::tempdir().unwrap();
        let port = listener.local_addr().unwrap().port();
        let script = format!("(exec 3<>/dev/tcp/127.0.0.1/{port}; read -u 3); true");
        fs::write(folder.path().join(argument), script).unwrap();
        let mut shell = Command::new("bash");
        let shell = shell.arg(argument).current_dir(&folder).stdin(Stdio::null());
        let mut shell = shell.spawn().unwrap();
        let (stream, client) = listener.accept().unwrap();
        let is_outside = is_outside_sandboxes(client, stream.local_addr().unwrap());
        drop(stream);
        shell.wait().unwrap();
        is_outside
    }

    #[test]
    fn only_a_descendant_of_a_launcher_is_in_a_sandbox() {
        assert!(is_shell_outside("script"));
        assert!(!is_shell_outside(launcher::ARGUMENT));
    }

    #[test]
    fn neither_this_process_nor_a_closed_socket_counts_as_the_host() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let server = listener.local_addr().unwrap();
        let stream = TcpStream::connect(server).unwrap();
        let client = stream.local_addr().unwrap();
        assert!(!is_outside_sandboxes(client, server));
        drop(stream);
        assert!(!is_outside_sandboxes(client, server));
    }
}
