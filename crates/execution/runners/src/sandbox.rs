//! The sandbox of a runner. A runner gets a new one for its next job, unless a Bazel server lives
//! in it and nothing else is left there.

use std::{
    any::Any,
    collections::BTreeSet,
    fs::{self, File},
    io,
    path::PathBuf,
    sync::Arc,
};

use bbb_platform::run::{CLUSTER_PORT, HOME};
use bbb_sandbox_api::{
    ExecRoot, Limits, LoopbackPort, Network, OpenFolders, Request, Session, remove_tree,
};
use bbb_worker::{
    Error,
    parts::{FolderPart, SANDBOX_GRACE, SharedFolder, action_limits, blocking_io, within},
};
use futures::FutureExt as _;
use tokio::{
    net::TcpListener,
    sync::{mpsc, oneshot},
};

use crate::{
    call::Call,
    files::sweep::{Sweep, list_unkept},
    kept::{BAZEL_SERVER, KeptPaths},
};

const END_JOB: &str = "end the processes of a job";

/// Dropping it kills its processes.
pub(crate) struct RunnerSandbox {
    pub(crate) session: Box<dyn Session>,
    /// Listens on [`CLUSTER_PORT`] inside the sandbox.
    pub(crate) listener: TcpListener,
    network: Network,
    limits: Limits,
    /// What the sandbox itself has added to the image.
    mount_points: BTreeSet<PathBuf>,
    all_exited: oneshot::Receiver<()>,
}

/// Held by the sandbox until all its processes have exited.
struct Guard {
    _folder: SharedFolder,
    _image: Option<Arc<dyn Any + Send + Sync>>,
    _alive: oneshot::Sender<()>,
}

impl RunnerSandbox {
    /// Starts a sandbox in `folder`, with the image, user, network and memory of `call`.
    pub(crate) async fn start(call: &Call, folder: &SharedFolder) -> Result<Self, Error> {
        // The processes of a spare can go on only in a sandbox that gets its job's network later.
        if call.grant.is_spare()
            && call.options.warm_command.is_some()
            && let Ok(sandbox) = Self::with_network(call, folder, Network::Withheld).await
        {
            return Ok(sandbox);
        }
        Self::with_network(call, folder, call.prepared.network).await
    }

    async fn with_network(
        call: &Call,
        folder: &SharedFolder,
        network: Network,
    ) -> Result<Self, Error> {
        const WHAT: &str = "start a runner";
        let Call { runners, prepared, .. } = call;
        let (alive, all_exited) = oneshot::channel();
        let (sender, mut listeners) = mpsc::channel(1);
        let log = folder.part(FolderPart::Stderr);
        let limits = limits_of(call);
        let request = Request {
            image: prepared.image_root(folder),
            user: prepared.user,
            mount_point: HOME.into(),
            network,
            loopback_port: Some(LoopbackPort { number: CLUSTER_PORT, listener: sender }),
            limits,
            guard: Some(Arc::new(Guard {
                _folder: Arc::clone(folder),
                _image: prepared.image.as_ref().map(|image| Arc::clone(&image.guard)),
                _alive: alive,
            })),
            ..Request::new(
                vec!["runner".into()],
                ExecRoot::Plain(folder.part(FolderPart::Root)),
                folder.part(FolderPart::Temporary),
                log.clone(),
                log,
            )
        };
        let session = runners.worker.sandbox.open_session(request).await;
        let session = session.map_err(|error| Error::fault(WHAT, error))?;
        let listener = listeners.try_recv().map_err(|error| Error::fault(WHAT, error))?;
        let listener =
            listener.set_nonblocking(true).and_then(|()| TcpListener::from_std(listener));
        let listener = listener.map_err(|error| Error::fault(WHAT, error))?;
        let mount_points = changes_of_image(folder, call.kept_paths()).await?;
        Ok(Self { session, listener, network, limits, mount_points, all_exited })
    }

    /// Leaves only Bazel's servers running, and the image as it was apart from what is kept. Also
    /// returns the paths that the job of `call` takes over.
    pub(crate) async fn end_job(
        mut self,
        call: &Call,
        folder: &SharedFolder,
    ) -> Result<(Self, KeptPaths), Error> {
        let ending = async {
            let survivors = self.session.end_processes_except(BAZEL_SERVER).await;
            survivors.map_err(|error| Error::fault(END_JOB, error))
        };
        let survivors = within("ending a job", SANDBOX_GRACE, ending).await?;
        let servers = &survivors.command_lines;
        let mut kept = call.kept_paths();
        servers.iter().for_each(|server| kept.add_bazel_server(server));
        if !servers.is_empty()
            && !survivors.has_shared_memory
            && changes_of_image(folder, kept.clone()).await?.is_subset(&self.mount_points)
            && self.limits == limits_of(call)
            && self.connect(call).await
        {
            return Ok((self, kept));
        }
        within("ending a job", SANDBOX_GRACE, self.end().map(Ok)).await?;
        if call.prepared.image.is_some() {
            let folder = Arc::clone(folder);
            let kept = kept.clone();
            blocking_io("reset the image of a runner", move || reset_image(&folder, &kept)).await?;
        }
        Ok((Self::start(call, folder).await?, kept))
    }

    /// Gives the sandbox of a spare the network of `call`. Returns whether it now has that.
    async fn connect(&mut self, call: &Call) -> bool {
        let wanted = call.prepared.network;
        if self.network == Network::Withheld
            && (wanted == Network::Loopback || self.session.open_network(wanted).await.is_ok())
        {
            self.network = wanted;
        }
        self.network == wanted
    }

    /// Kills all processes, and waits for their end.
    pub(crate) async fn end(self) {
        drop(self.session);
        let _dropped = self.all_exited.await;
    }
}

fn limits_of(Call { runners, prepared, .. }: &Call) -> Limits {
    let enforcement = runners.worker.sandbox.features().limits;
    action_limits(runners.worker.settings.limits, &prepared.loaded.options, enforcement)
}

/// The paths at which commands have changed the image, outside of `kept`.
async fn changes_of_image(
    folder: &SharedFolder,
    kept: KeptPaths,
) -> Result<BTreeSet<PathBuf>, Error> {
    let Ok(upper) = File::open(folder.part(FolderPart::ImageUpper)) else {
        return Ok(BTreeSet::new());
    };
    let mut unkept = BTreeSet::new();
    let list = move || list_unkept((&upper, "/".as_ref()), &kept, &mut unkept).map(|()| unkept);
    blocking_io("list the changes of an image", list).await
}

/// Gives the image a new overlay that holds only what is `kept`. The kernel may still be unmounting
/// the old one, whose own folders are therefore not used again.
fn reset_image(folder: &SharedFolder, kept: &KeptPaths) -> io::Result<()> {
    let upper = folder.part(FolderPart::ImageUpper);
    Sweep { kept, open: &OpenFolders::default() }.run(&File::open(&upper)?, "/".as_ref(), None)?;
    let old = upper.with_extension("old");
    fs::rename(&upper, &old)?;
    remove_tree(&folder.part(FolderPart::ImageWork))?;
    folder.make_image_parts()?;
    for entry in fs::read_dir(&old)? {
        let name = entry?.file_name();
        fs::rename(old.join(&name), upper.join(name))?;
    }
    fs::remove_dir(old)
}
