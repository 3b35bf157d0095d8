//! Handles the kernel's FUSE requests for one action's input layer, on a thread of its own. No
//! handler waits for a download.
//!
//! A request that is refused with `ENOSYS` is not sent again. That saves round trips for opening,
//! closing and extended attributes.

use std::{ffi::OsStr, io, os::fd::OwnedFd, sync::Arc, thread, time::Duration};

use bbb_sandbox_api::TopLayer;
use bbb_sync::lock;
use fuser::{
    Config, Errno, FileHandle, Filesystem, FopenFlags, Generation, INodeNo, InitFlags,
    KernelConfig, LockOwner, OpenFlags, ReplyAttr, ReplyData, ReplyDirectory, ReplyEntry,
    ReplyOpen, ReplyXattr, Request, Session, SessionACL,
};

use crate::{inodes::LookupResult, layer::Layer, read_queue::ReadRequest};

/// How long the kernel may cache an entry. Inputs never change.
pub(crate) const FOREVER: Duration = Duration::from_secs(1 << 30);

/// Serves `device` until it is unmounted. The sandbox notices a session that ends earlier.
pub(crate) fn spawn_session(files: impl Filesystem, device: OwnedFd) -> io::Result<()> {
    let serve = move || {
        let session = Session::from_fd(files, device, SessionACL::All, Config::default());
        if let Err(error) = session.and_then(Session::run) {
            tracing::debug!(%error, "The FUSE session of an action failed");
        }
    };
    thread::Builder::new().name("input-layer".into()).spawn(serve).map(drop)
}

impl TopLayer for Layer {
    fn serve(self: Arc<Self>, device: OwnedFd) -> io::Result<()> {
        spawn_session(FuseHandler { layer: self }, device)
    }
}

struct FuseHandler {
    layer: Arc<Layer>,
}

impl Filesystem for FuseHandler {
    fn init(&mut self, _: &Request, config: &mut KernelConfig) -> io::Result<()> {
        // Without it, lookups in one directory wait for each other.
        let _is_offered = config.add_capabilities(InitFlags::FUSE_PARALLEL_DIROPS);
        Ok(())
    }

    fn lookup(&self, _: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEntry) {
        // No tree has a name that is not UTF-8, so its absence needs no record.
        let found = name.to_str().map(|name| lock(&self.layer.inodes).look_up(parent.0, name));
        match found.unwrap_or(Ok(LookupResult::NotHere)) {
            Ok(LookupResult::NotHere) => reply.error(Errno::ENOENT),
            Ok(LookupResult::Recorded(attributes)) => {
                reply.entry(&FOREVER, &attributes, Generation(0));
            }
            Ok(LookupResult::Unrecorded(attributes)) => {
                reply.entry(&Duration::ZERO, &attributes, Generation(0));
            }
            Err(error) => {
                self.layer.read_queue.queue(Err(error));
                reply.error(Errno::EIO);
            }
        }
    }

    fn getattr(&self, _: &Request, inode: INodeNo, _: Option<FileHandle>, reply: ReplyAttr) {
        match lock(&self.layer.inodes).attributes(inode.0) {
            Some(attributes) => reply.attr(&FOREVER, &attributes),
            None => reply.error(Errno::ESTALE),
        }
    }

    /// The layers below list all entries, `.` and `..` too.
    fn readdir(&self, _: &Request, inode: INodeNo, _: FileHandle, _: u64, reply: ReplyDirectory) {
        match lock(&self.layer.inodes).list(inode.0) {
            Some(()) => reply.ok(),
            None => reply.error(Errno::ESTALE),
        }
    }

    fn read(
        &self,
        _: &Request,
        inode: INodeNo,
        _: FileHandle,
        offset: u64,
        size: u32,
        _: OpenFlags,
        _: Option<LockOwner>,
        reply: ReplyData,
    ) {
        let Some(file) = lock(&self.layer.inodes).read(inode.0) else {
            return reply.error(Errno::ESTALE);
        };
        let range =
            offset..offset.saturating_add(size.into()).min(file.declared().digest.size_bytes());
        if range.is_empty() {
            return reply.data(&[]);
        }
        self.layer.read_queue.queue(Ok(ReadRequest { file, range, reply }));
    }

    fn open(&self, _: &Request, _: INodeNo, _: OpenFlags, _: bool, reply: ReplyOpen) {
        reply.error(Errno::ENOSYS);
    }

    /// With `ENOSYS`, the kernel would cache listings, and the layer could not count them.
    fn opendir(&self, _: &Request, _: INodeNo, _: OpenFlags, reply: ReplyOpen) {
        reply.opened(FileHandle(0), FopenFlags::empty());
    }

    /// Staged inputs have no extended attributes either, and programs that copy them expect a list.
    fn listxattr(&self, _: &Request, _: INodeNo, size: u32, reply: ReplyXattr) {
        if size == 0 { reply.size(0) } else { reply.data(&[]) }
    }
}
