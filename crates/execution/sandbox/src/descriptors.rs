//! Passes file descriptors over a Unix socket (`SCM_RIGHTS`), between the node, the launcher and
//! the init processes.

use std::io::{IoSlice, IoSliceMut};
use std::mem::MaybeUninit;
use std::os::fd::{AsFd, OwnedFd};

use rustix::io::Result;
use rustix::net::{
    RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, ReturnFlags, SendAncillaryBuffer,
    SendAncillaryMessage, SendFlags,
};

/// The most descriptors in one message.
const MAX_DESCRIPTORS: usize = 4;

/// Sends `descriptors` and the start of `bytes`, which must not be empty. Returns the number of
/// bytes sent.
pub(crate) fn send(socket: impl AsFd, bytes: &[u8], descriptors: &[OwnedFd]) -> Result<usize> {
    let descriptors: Vec<_> = descriptors.iter().map(AsFd::as_fd).collect();
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(MAX_DESCRIPTORS))];
    let mut ancillary = SendAncillaryBuffer::new(&mut space);
    ancillary.push(SendAncillaryMessage::ScmRights(&descriptors));
    let bytes = [IoSlice::new(bytes)];
    let send = || rustix::net::sendmsg(&socket, &bytes, &mut ancillary, SendFlags::NOSIGNAL);
    rustix::io::retry_on_intr(send)
}

/// Reads once, without blocking. Returns the number of bytes, and the descriptors if some were sent
/// with them.
///
/// One read returns the descriptors of at most one message (unix(7)). The kernel drops those that
/// exceed the limit on open files.
pub(crate) fn receive(
    socket: impl AsFd,
    buffer: &mut [u8],
) -> Result<(usize, Option<Vec<OwnedFd>>)> {
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(MAX_DESCRIPTORS))];
    let mut ancillary = RecvAncillaryBuffer::new(&mut space);
    let flags = RecvFlags::CMSG_CLOEXEC | RecvFlags::DONTWAIT;
    let mut slices = [IoSliceMut::new(buffer)];
    let message = rustix::net::recvmsg(socket, &mut slices, &mut ancillary, flags)?;
    let descriptors = match ancillary.drain().next() {
        Some(RecvAncillaryMessage::ScmRights(descriptors)) => Some(descriptors.collect()),
        _ => message.flags.contains(ReturnFlags::CTRUNC).then(Vec::new),
    };
    Ok((message.bytes, descriptors))
}
