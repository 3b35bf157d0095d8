//! A self-test at startup: runs a command in an overlay with a minimal FUSE layer, to find out
//! whether `--reuse` and `--lazy_inputs` work on this machine.

use std::{
    ffi::OsStr,
    io,
    os::fd::OwnedFd,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use bbb_sandbox_api::{Sandbox, TRIAL_CONTENT, TRIAL_INPUT, TopLayer};
use fuser::{
    Errno, FileAttr, FileHandle, FileType, Filesystem, Generation, INodeNo, LockOwner, OpenFlags,
    ReplyAttr, ReplyData, ReplyDirectory, ReplyEntry, ReplyOpen, ReplyXattr, Request,
};

use crate::{
    attributes::ROOT,
    requests::{FOREVER, spawn_session},
};

const DEADLINE: Duration = Duration::from_secs(30);
const INPUT: FileAttr = FileAttr {
    ino: INodeNo(2),
    kind: FileType::RegularFile,
    size: TRIAL_CONTENT.len() as u64,
    blocks: 1,
    ..ROOT
};

/// Has the sandbox execute and change an input that a layer serves, and change others below that
/// layer.
///
/// # Errors
/// Why layers do not work here, in lowercase words.
pub async fn trial(sandbox: &dyn Sandbox) -> Result<(), String> {
    if let Some(why) = &sandbox.features().overlay_refused {
        return Err(format!("overlays are unavailable: {why}"));
    }
    let layer = Arc::new(TrialLayer::default());
    let self_test = tokio::time::timeout(DEADLINE, sandbox.try_top_layer(Arc::clone(&layer) as _));
    self_test.await.map_err(|_| "a trial hangs")??;
    if !layer.was_read.load(Ordering::Relaxed) {
        return Err("the overlay does not ask the FUSE layer for its files".into());
    }
    Ok(())
}

#[derive(Default)]
struct TrialLayer {
    was_read: AtomicBool,
}

impl TopLayer for TrialLayer {
    fn serve(self: Arc<Self>, device: OwnedFd) -> io::Result<()> {
        spawn_session(TrialHandler(self), device)
    }
}

/// Answers as `FuseHandler` does for a tree with one lazy input.
struct TrialHandler(Arc<TrialLayer>);

impl Filesystem for TrialHandler {
    fn lookup(&self, _: &Request, _: INodeNo, name: &OsStr, reply: ReplyEntry) {
        if name == TRIAL_INPUT {
            reply.entry(&FOREVER, &INPUT, Generation(0));
        } else {
            reply.error(Errno::ENOENT);
        }
    }

    fn getattr(&self, _: &Request, inode: INodeNo, _: Option<FileHandle>, reply: ReplyAttr) {
        reply.attr(&FOREVER, if inode == INPUT.ino { &INPUT } else { &ROOT });
    }

    fn readdir(&self, _: &Request, _: INodeNo, _: FileHandle, _: u64, reply: ReplyDirectory) {
        reply.ok();
    }

    fn read(
        &self,
        _: &Request,
        _: INodeNo,
        _: FileHandle,
        offset: u64,
        _: u32,
        _: OpenFlags,
        _: Option<LockOwner>,
        reply: ReplyData,
    ) {
        self.0.was_read.store(true, Ordering::Relaxed);
        reply.data(TRIAL_CONTENT.get(offset as usize..).unwrap_or_default());
    }

    fn open(&self, _: &Request, _: INodeNo, _: OpenFlags, _: bool, reply: ReplyOpen) {
        reply.error(Errno::ENOSYS);
    }

    fn listxattr(&self, _: &Request, _: INodeNo, size: u32, reply: ReplyXattr) {
        if size == 0 { reply.size(0) } else { reply.data(&[]) }
    }
}
