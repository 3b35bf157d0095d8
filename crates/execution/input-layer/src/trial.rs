//! Finds out at startup whether actions can run below a layer.

use std::{
    ffi::OsStr,
    fs, io,
    os::fd::OwnedFd,
    path::Path,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use bbb_sandbox_api::{ExecRoot, Request, Sandbox, Status, TopLayer, remove_tree};
use bbb_sync::with_causes;
use fuser::{Errno, FileHandle, Filesystem, INodeNo, ReplyAttr, ReplyEntry};

use crate::{
    attributes,
    requests::{FOREVER, spawn_session},
};

const INPUT: &str = "input";
const DEADLINE: Duration = Duration::from_secs(30);

/// Runs a command that looks at an input below a layer. `folder` is one of the sandbox's.
///
/// # Errors
/// Why layers do not work here, in lowercase words.
pub async fn trial(sandbox: &dyn Sandbox, folder: &Path) -> Result<(), String> {
    if let Some(why) = &sandbox.probe().overlay_refused {
        return Err(format!("overlays are unavailable: {why}"));
    }
    let folder = folder.join(format!(".layer-trial-{}", std::process::id()));
    let layer = Arc::new(EmptyLayer::default());
    let run = async {
        let request = request(&folder, Arc::clone(&layer)).map_err(|error| error.to_string())?;
        let ran = tokio::time::timeout(DEADLINE, sandbox.run(request)).await;
        ran.map_err(|_| "a trial command hangs")?.map_err(|error| with_causes(&error))
    };
    let ran = run.await;
    let _left_for_the_next_start = remove_tree(&folder);
    match ran?.status {
        Status::Exited(0) if layer.was_asked.load(Ordering::Relaxed) => Ok(()),
        Status::Exited(0) => Err("the overlay does not ask the FUSE layer for its names".into()),
        status => Err(format!("a trial command ended with the code {}", status.code())),
    }
}

fn request(folder: &Path, layer: Arc<EmptyLayer>) -> io::Result<Request> {
    let [lower, upper, work, tmp, output] =
        ["lower", "upper", "work", "tmp", "output"].map(|name| folder.join(name));
    [&lower, &upper, &work, &tmp].into_iter().try_for_each(fs::create_dir_all)?;
    [&lower.join(INPUT), &output].into_iter().try_for_each(|file| fs::write(file, b""))?;
    let root = ExecRoot::Overlay { lowers: vec![lower], upper, work };
    let arguments = ["sh", "-c", &format!("test -f {INPUT}")].map(Into::into).to_vec();
    Ok(Request {
        top_layer: Some(layer),
        ..Request::new(arguments, root, tmp, output.clone(), output)
    })
}

#[derive(Default)]
struct EmptyLayer {
    was_asked: AtomicBool,
}

impl TopLayer for EmptyLayer {
    fn serve(self: Arc<Self>, device: OwnedFd) -> io::Result<()> {
        spawn_session(EmptyRequests(self), device)
    }
}

struct EmptyRequests(Arc<EmptyLayer>);

impl Filesystem for EmptyRequests {
    fn lookup(&self, _: &fuser::Request, _: INodeNo, name: &OsStr, reply: ReplyEntry) {
        self.0.was_asked.fetch_or(name == INPUT, Ordering::Relaxed);
        reply.error(Errno::ENOENT);
    }

    fn getattr(&self, _: &fuser::Request, _: INodeNo, _: Option<FileHandle>, reply: ReplyAttr) {
        reply.attr(&FOREVER, &attributes::ROOT);
    }
}
