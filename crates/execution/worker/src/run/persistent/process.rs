//! One persistent worker process in its sandbox: starts it, exchanges requests and responses over
//! stdin and stdout, and suspends it between requests.

use std::{
    any::Any,
    future, io,
    sync::{Arc, Mutex},
    time::Duration,
};

use bbb_sandbox_api::{
    ExecRoot, ExecRootView, OpenFolders, Request, Spawned, Status, Usage, UsageSample,
};
use bbb_sync::{lock, with_causes};
use futures::FutureExt as _;
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    sync::oneshot,
    time::{self, Instant},
};

use super::{
    Declined,
    action::PersistentAction,
    decline,
    protocol::{Protocol, WorkRequest, WorkResponse},
    root::{Changes, CopiedOutputs, PersistentRoot},
};
use crate::{
    error::{Error, blocking},
    folder::{
        cleanup::{Cleaner, SharedFolder},
        parts::FolderPart,
        scratch::MonitoredAction,
    },
    run::{SANDBOX_GRACE, SandboxRunner},
    stage::damage_check::DiskDamageCheck,
};

/// A tool that gets a request in the wrong protocol may wait for more, and text may look like the
/// start of a response. In both cases no response is expected from a tool that uses no more than
/// [`STALL_CPU`] in this time.
const STALL: Duration = Duration::from_secs(5);
const STALL_CPU: Duration = Duration::from_millis(50);

/// A tool with inotify watches is replaced after more changes than this. The kernel drops events
/// beyond 16,384 by default, and one change makes several.
const MAX_WATCHED_CHANGES: usize = 1024;

/// How long a tool with inotify watches gets to notice new and removed files. TypeScript waits 1 s
/// before it reads a changed folder.
const RESCAN_DELAY: Duration = Duration::from_millis(1250);

/// A tool has handled its events once none of its threads has run for this many polls in a row.
/// After [`MAX_BUSY`] it is replaced.
const IDLE_POLLS: u32 = 3;
const POLL_INTERVAL: Duration = Duration::from_millis(2);
const MAX_BUSY: Duration = Duration::from_secs(5);

const READ_BYTES: usize = 64 << 10;

/// A running tool. Dropping it kills its processes in the background.
pub(super) struct WorkerProcess {
    spawned: Spawned,
    protocol: Protocol,
    /// Shared with blocking work, which may outlive a cancelled action.
    root: Arc<Mutex<PersistentRoot>>,
    /// The folders that the tool had open at its last suspension.
    open: Arc<OpenFolders>,
    /// The changes to the inputs since the previous request.
    pub(super) changes: Changes,
    /// Covers the whole life of the process, because its copies of inputs are as old.
    damage_check: DiskDamageCheck,
    /// Counts its folder against the store's limit.
    monitored: MonitoredAction,
    all_exited: oneshot::Receiver<()>,
    /// How many requests it has answered.
    pub(super) answered: u32,
    /// Its usage at the end of the last request.
    pub(super) sample: UsageSample,
}

/// A response with the resource usage of its request.
pub(super) struct MeasuredResponse {
    pub(super) response: WorkResponse,
    pub(super) usage: Usage,
    /// 1 for the first request of a process.
    pub(super) number: u32,
}

/// Held by the sandbox until all processes of the tool have exited.
struct Guard {
    _folder: SharedFolder,
    _image: Option<Arc<dyn Any + Send + Sync>>,
    _cache: Option<Arc<crate::run::sandbox_cache::CacheGuard>>,
    _alive: oneshot::Sender<()>,
}

impl WorkerProcess {
    /// Starts the tool of `action` in a new exec root with the action's inputs.
    pub(super) async fn start(
        sandbox_runner: &SandboxRunner,
        cleaner: &Cleaner,
        action @ PersistentAction { prepared, key, .. }: &PersistentAction<'_>,
        protocol: Protocol,
    ) -> Result<Self, Declined> {
        let process_folder = cleaner.lasting_folder(prepared.image.is_some()).await?;
        let monitored = sandbox_runner.disk_monitor.begin(&process_folder, /* inputs */ None);
        let root = PersistentRoot::new(Arc::clone(&process_folder), prepared.cache.as_deref());
        let root = Arc::new(Mutex::new(root));
        update(&root, action, Arc::default()).await?;
        let (alive, all_exited) = oneshot::channel();
        let guard = Guard {
            _folder: Arc::clone(&process_folder),
            _image: prepared.image.as_ref().map(|image| Arc::clone(&image.guard)),
            _cache: prepared.cache.clone(),
            _alive: alive,
        };
        let log = process_folder.part(FolderPart::Stderr);
        let request = Request {
            environment: key
                .environment
                .iter()
                .map(|(name, value)| (name.into(), value.into()))
                .collect(),
            image: prepared.image_root(&process_folder),
            user: key.user,
            mount_point: key.sandbox_config.mount_point.clone(),
            working_directory: key.working_directory.as_str().into(),
            network: key.sandbox_config.network,
            caches: key.sandbox_config.caches.clone(),
            limits: key.sandbox_config.limits,
            guard: Some(Arc::new(guard)),
            ..Request::new(
                key.arguments.iter().map(Into::into).collect(),
                ExecRoot::Plain(process_folder.part(FolderPart::Root)),
                process_folder.part(FolderPart::Temporary),
                log.clone(),
                log,
            )
        };
        let spawned = sandbox_runner.sandbox.spawn(request).await;
        Ok(Self {
            spawned: spawned?,
            protocol,
            root,
            open: Arc::default(),
            changes: Changes::default(),
            damage_check: prepared.damage_check.clone(),
            monitored,
            all_exited,
            answered: 0,
            sample: UsageSample::default(),
        })
    }

    /// Gives a suspended process the inputs of `action`, and lets it continue.
    pub(super) async fn resume(&mut self, action: &PersistentAction<'_>) -> Result<(), Declined> {
        self.changes = update(&self.root, action, Arc::clone(&self.open)).await?;
        self.spawned.control.resume().await?;
        if !self.open.has_watches {
            return Ok(());
        }
        // Under Bazel, time passes between an edit and the request. Here the request could overtake
        // the inotify events, so the tool first gets time to handle them.
        let Changes { edited, added_or_removed } = self.changes;
        if edited + added_or_removed > MAX_WATCHED_CHANGES {
            return decline("the tool's watches may have lost events");
        }
        self.wait_until_idle().await?;
        if added_or_removed > 0 {
            time::sleep(RESCAN_DELAY).await;
            self.wait_until_idle().await?;
        }
        Ok(())
    }

    async fn wait_until_idle(&mut self) -> Result<(), Declined> {
        let began = Instant::now();
        let mut idle_polls = 0;
        let mut before = None;
        while idle_polls < IDLE_POLLS {
            if began.elapsed() > MAX_BUSY {
                return decline("the tool stays busy without a request");
            }
            time::sleep(POLL_INTERVAL).await;
            let switches = self.spawned.control.idle_context_switches().await?;
            idle_polls = if switches.is_some() && switches == before { idle_polls + 1 } else { 0 };
            before = switches;
        }
        Ok(())
    }

    /// Sends a request and waits for its response. With `is_protocol_trial` the protocol is a
    /// guess, so a process that goes idle without answering counts as failed.
    ///
    /// # Errors
    /// A description of the tool's misbehaviour, for the action's user.
    pub(super) async fn call(
        &mut self,
        request: &WorkRequest,
        is_protocol_trial: bool,
    ) -> Result<MeasuredResponse, String> {
        let began = Instant::now();
        let response = self.exchange(&self.protocol.encode(request), is_protocol_trial).await?;
        let wall = began.elapsed();
        let sample = match self.spawned.control.measure().await {
            Ok(sample) if sample.has_lost_process => {
                return Err("the kernel killed a process for lack of memory".into());
            }
            Ok(sample) => sample,
            Err(_) => return Err(describe_exit(&mut *self.spawned.process).await),
        };
        let before = std::mem::replace(&mut self.sample, sample);
        let usage = Usage {
            wall,
            user: sample.user.saturating_sub(before.user),
            system: sample.system.saturating_sub(before.system),
            max_rss_bytes: sample.resident_bytes,
            ..Usage::default()
        };
        self.answered += 1;
        Ok(MeasuredResponse { response, usage, number: self.answered })
    }

    async fn exchange(
        &mut self,
        request: &[u8],
        is_protocol_trial: bool,
    ) -> Result<WorkResponse, String> {
        let Spawned { stdin, stdout, control, process } = &mut self.spawned;
        // A write fails only if the process has ended, which reading finds out.
        let write = stdin.write_all(request).then(|_| future::pending());
        let read = async {
            let mut received = Vec::<u8>::new();
            let mut cpu_before = Duration::ZERO;
            loop {
                received.reserve(READ_BYTES);
                match time::timeout(STALL, stdout.read_buf(&mut received)).await {
                    Ok(Ok(1..)) => {}
                    Ok(_) => return Err(describe_exit(&mut **process).await),
                    Err(_) if !is_protocol_trial && received.trim_ascii().is_empty() => continue,
                    Err(_) => {
                        let sample = control.measure().await.unwrap_or_default();
                        let cpu = sample.user + sample.system;
                        if cpu <= std::mem::replace(&mut cpu_before, cpu) + STALL_CPU {
                            return Err(format!(
                                "the tool was idle for {STALL:?} without answering"
                            ));
                        }
                    }
                }
                match self.protocol.decode(&received) {
                    Ok(None) => {}
                    Ok(Some(response)) => return Ok(response),
                    Err(_) => return Err("the tool printed something else than a response".into()),
                }
            }
        };
        tokio::select! {
            response = read => response,
            never = write => never,
            excess = self.monitored.exceeded() => Err(excess.to_string()),
        }
    }

    /// Suspends the process, and takes the outputs of `action` from its exec root.
    pub(super) async fn suspend(
        &mut self,
        action: &PersistentAction<'_>,
    ) -> Result<CopiedOutputs, Declined> {
        let Ok(Ok(open)) = time::timeout(SANDBOX_GRACE, self.spawned.control.suspend()).await
        else {
            return decline("the tool exited after its response");
        };
        self.open = Arc::new(open);
        let open = Arc::clone(&self.open);
        let loaded = Arc::clone(&action.prepared.loaded);
        let folder = Arc::clone(&action.prepared.folder);
        let max_bytes = self.monitored.allowed_bytes();
        with_root(&self.root, "take the tool's outputs", move |root| {
            root.take_outputs(&loaded, folder, &open, max_bytes)
        })
        .await
    }

    /// Whether a suspended process has died, has written too much, has printed something after its
    /// response, or may have damaged files.
    pub(super) fn is_unusable(&mut self) -> bool {
        let mut rest = [0; 16];
        let is_silent = match self.spawned.stdout.try_read(&mut rest) {
            Ok(read @ 1..) => {
                self.protocol == Protocol::Json && rest[..read].trim_ascii().is_empty()
            }
            Ok(0) => false,
            Err(_) => true,
        };
        !is_silent
            || self.damage_check.check().is_err()
            || self.monitored.exceeded().now_or_never().is_some()
    }

    /// Kills the process and waits until none of its descendants is left.
    pub(super) async fn end(self) -> Result<(), Error> {
        drop(self.spawned);
        match time::timeout(SANDBOX_GRACE, self.all_exited).await {
            Ok(_) => Ok(()),
            Err(_) => {
                Err(Error::Late { phase: "killing a persistent worker", limit: SANDBOX_GRACE })
            }
        }
    }
}

/// Makes the inputs in `root` those of `action`.
async fn update(
    root: &Arc<Mutex<PersistentRoot>>,
    PersistentAction { prepared, key, .. }: &PersistentAction<'_>,
    open: Arc<OpenFolders>,
) -> Result<Changes, Declined> {
    let loaded = Arc::clone(&prepared.loaded);
    let staged = ExecRootView::new(&prepared.root, &key.sandbox_config.mount_point);
    let folder = Arc::clone(&prepared.folder);
    with_root(root, "give the tool its inputs", move |root| {
        let _guard = folder;
        root.update(&loaded, &staged, &open)
    })
    .await
}

/// Runs `work` on a blocking thread. The tool can cause its errors, so they are no faults of the
/// machine.
async fn with_root<T: Send + 'static>(
    root: &Arc<Mutex<PersistentRoot>>,
    what: &'static str,
    work: impl FnOnce(&mut PersistentRoot) -> io::Result<T> + Send + 'static,
) -> Result<T, Declined> {
    let root = Arc::clone(root);
    let done = blocking(what, move || Ok(work(&mut lock(&root)))).await?;
    done.or_else(|error| decline(format!("cannot {what}: {error}")))
}

async fn describe_exit(process: &mut dyn bbb_sandbox_api::Process) -> String {
    match process.wait().await {
        Ok(exit) if exit.out_of_memory => "the tool exceeded its memory limit".into(),
        Ok(exit) => match exit.status {
            Status::Exited(code) => format!("the tool exited with code {code}"),
            Status::Signaled(signal) => format!("the tool was killed by signal {signal}"),
        },
        Err(error) => with_causes(&error),
    }
}
