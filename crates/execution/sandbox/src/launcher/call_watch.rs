//! Lets an init look at some system calls of its command, which a seccomp filter pauses. A process
//! can have only one listener for that, and it has two jobs:
//!
//! - Stdout and stderr stay blocking, as a file would. Node.js makes them non-blocking, and then
//!   drops at its exit what has not fitted into the pipe. The flag also makes the writes of the
//!   action's other processes fail.
//! - An [`OverlayWatch`] sees links and renames.
//!
//! This is no security boundary.

use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};

use libc::seccomp_notif;

use super::overlay_watch::OverlayWatch;
use super::seccomp;
use super::syscalls::{ABIS, Watched};
use crate::message::LaunchRequest;
use crate::streams::Streams;
use crate::{OverlayEffect, sys};

/// Watches all processes that this init starts from now on.
pub(crate) struct CallWatch {
    listener: OwnedFd,
    overlay: Option<OverlayWatch>,
}

impl CallWatch {
    /// Call this once the exec root is mounted. `upper` is its upper layer, if that is watched. It
    /// fails below a container runtime that has a seccomp listener of its own.
    pub(super) fn start(launch: &LaunchRequest, upper: Option<OwnedFd>) -> io::Result<Self> {
        let overlay = upper.map(|upper| OverlayWatch::new(launch, upper)).transpose()?;
        let filter = seccomp::watching_filter(|call| match call {
            Watched::Ioctl | Watched::Fcntl => true,
            Watched::Start32Bit => overlay.is_some() && launch.has_top_layer,
            _ => overlay.is_some() && launch.watches_links_and_renames,
        });
        // Without a user namespace, the kernel takes no filter otherwise.
        rustix::thread::set_no_new_privs(true)?;
        Ok(Self { listener: sys::install_listening_filter(&filter)?, overlay })
    }

    /// Looks at one paused call, and answers it. Blocks unless the watch is readable.
    pub(super) fn handle_call(&mut self, streams: &Streams) {
        let effect = sys::receive_paused_call(self.as_fd()).and_then(|call| {
            let (is_carried_out, effect) = match (watched_kind(&call), &self.overlay) {
                (Ok(Watched::Ioctl | Watched::Fcntl), _) => {
                    (!is_on_stream(&call, streams), Ok(None))
                }
                (kind, Some(overlay)) => (true, kind.and_then(|kind| overlay.effect(kind, &call))),
                (_, None) => (true, Ok(None)),
            };
            sys::answer_paused_call(self.as_fd(), call.id, is_carried_out).and(effect)
        });
        if let Some(overlay) = &mut self.overlay {
            overlay.note(effect.unwrap_or(Some(OverlayEffect::Unknown)));
        }
    }

    pub(super) fn has_seen_overlay_effect(&self) -> bool {
        self.overlay.as_ref().is_some_and(|overlay| overlay.first_effect.is_some())
    }

    /// Call this after all processes have ended.
    pub(super) fn finish(self) -> Option<OverlayEffect> {
        let overlay = self.overlay.as_ref()?;
        // A signal can make a paused call fail with EINTR before the init has seen it. For each
        // such call, the listener has one ENOENT left. Otherwise it blocks.
        let left = sys::without_blocking(|| sys::receive_paused_call(self.as_fd()));
        let saw_all = left.is_err_and(|error| error.kind() == io::ErrorKind::Interrupted);
        overlay.first_effect.or((!saw_all).then_some(OverlayEffect::Unknown))
    }
}

impl AsFd for CallWatch {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.listener.as_fd()
    }
}

/// Whether the call's descriptor is one of `streams`, and not a pipe between two of the action's
/// own processes.
fn is_on_stream(call: &seccomp_notif, streams: &Streams) -> bool {
    let descriptor = format!("/proc/{}/fd/{}", call.pid, call.data.args[0] as u32);
    rustix::fs::stat(descriptor).is_ok_and(|file| streams.has_pipe(&file))
}

fn watched_kind(call: &seccomp_notif) -> io::Result<Watched> {
    let abis = ABIS.into_iter().filter(|abi| abi.arch == call.data.arch);
    let mut known = abis.flat_map(|abi| abi.watched());
    let (_, kind) = known
        .find(|(number, _)| *number == call.data.nr as u32)
        .ok_or(io::ErrorKind::Unsupported)?;
    Ok(kind)
}
