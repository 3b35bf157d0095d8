//! One persistent worker in its sandbox. Between requests it is stopped and has no exec root.

use std::{
    any::Any,
    future,
    sync::{Arc, Mutex},
    time::Duration,
};

use bbb_sandbox::{Request, Sample, Spawned, Status, Usage};
use bbb_sync::{lock, with_causes};
use futures::FutureExt as _;
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    sync::oneshot,
    time::{self, Instant},
};

use super::{
    Declined,
    job::Job,
    protocol::{Protocol, WorkRequest, WorkResponse},
};
use crate::{
    cleanup::{Cleaner, SharedFolder},
    error::{Error, blocking},
    executor::Report,
    folder_parts::FolderPart,
    run::{SLACK, SandboxRunner},
    scratch::MonitoredAction,
    stage::Prepared,
};

/// A tool that gets a request in the wrong protocol may wait for more. It is taken to do so if it uses no more than
/// [`STALL_CPU`] in this time.
const STALL: Duration = Duration::from_secs(5);
const STALL_CPU: Duration = Duration::from_millis(50);

const READ_BYTES: usize = 64 << 10;

/// A running tool. Dropping it kills its processes in the background.
pub(super) struct WorkerProcess {
    spawned: Spawned,
    protocol: Protocol,
    /// The folder of the action whose exec root it has.
    borrowed: Arc<Mutex<Option<SharedFolder>>>,
    /// Counts its own folder, with `/tmp` and its stderr, against the store's limit.
    monitored: MonitoredAction,
    all_exited: oneshot::Receiver<()>,
    /// How many requests it has answered.
    pub(super) answered: u32,
    /// Its usage at the end of the last request.
    pub(super) sample: Sample,
}

/// A response, and what it took.
pub(super) struct Answer {
    pub(super) response: WorkResponse,
    pub(super) usage: Usage,
    /// 1 for the first request of a process.
    pub(super) number: u32,
}

/// Held by the sandbox until all processes of the tool have exited.
struct Guard {
    _own: SharedFolder,
    _borrowed: Arc<Mutex<Option<SharedFolder>>>,
    _image: Option<Arc<dyn Any + Send + Sync>>,
    _alive: oneshot::Sender<()>,
}

impl WorkerProcess {
    /// Starts the tool of `job` in the job's exec root.
    pub(super) async fn start(
        plain: &SandboxRunner,
        cleaner: &Cleaner,
        Job { prepared, key, .. }: &Job<'_>,
        protocol: Protocol,
    ) -> Result<Self, Declined> {
        let own = make_folder(cleaner, prepared.image.is_some()).await?;
        let borrowed = Arc::new(Mutex::new(Some(Arc::clone(&prepared.folder))));
        let (alive, all_exited) = oneshot::channel();
        let guard = Guard {
            _own: Arc::clone(&own),
            _borrowed: Arc::clone(&borrowed),
            _image: prepared.image.as_ref().map(|image| Arc::clone(&image.guard)),
            _alive: alive,
        };
        let log = own.part(FolderPart::Stderr);
        let request = Request {
            environment: key
                .environment
                .iter()
                .map(|(name, value)| (name.into(), value.into()))
                .collect(),
            image: prepared.image_root(&own),
            user: key.user,
            mount_point: key.confinement.mount_point.clone(),
            working_directory: key.working_directory.as_str().into(),
            network: key.confinement.network,
            limits: key.confinement.limits,
            guard: Some(Arc::new(guard)),
            ..Request::new(
                key.arguments.iter().map(Into::into).collect(),
                prepared.root.clone(),
                own.part(FolderPart::Temporary),
                log.clone(),
                log,
            )
        };
        let spawned = plain.sandbox.spawn(request).await;
        Ok(Self {
            spawned: spawned.map_err(|error| Declined::Because(with_causes(&error)))?,
            protocol,
            borrowed,
            monitored: plain.disk_monitor.begin(own.path(), Arc::clone(own.claim())),
            all_exited,
            answered: 0,
            sample: Sample::default(),
        })
    }

    /// Gives a suspended process the exec root of `prepared`, and lets it continue.
    pub(super) async fn resume(&mut self, prepared: &Prepared) -> Result<(), bbb_sandbox::Error> {
        *lock(&self.borrowed) = Some(Arc::clone(&prepared.folder));
        self.spawned.control.attach(&prepared.root).await.map(|_| ())
    }

    /// Sends a request and waits for its response. In a trial of the protocol, does not wait for an idle process.
    ///
    /// # Errors
    /// What was odd, for the action's user.
    pub(super) async fn call(
        &mut self,
        request: &WorkRequest,
        is_trial: bool,
    ) -> Result<Answer, String> {
        let began = Instant::now();
        let response = self.exchange(&self.protocol.encode(request), is_trial).await?;
        let wall = began.elapsed();
        let sample = match self.spawned.control.measure().await {
            Ok(sample) if sample.has_lost_process => {
                return Err("the kernel killed a process for lack of memory".into());
            }
            Ok(sample) => sample,
            Err(_) => return Err(describe_exit(&mut self.spawned.process).await),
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
        Ok(Answer { response, usage, number: self.answered })
    }

    async fn exchange(&mut self, request: &[u8], is_trial: bool) -> Result<WorkResponse, String> {
        let Spawned { stdin, stdout, control, process } = &mut self.spawned;
        // A write fails only if the process has ended, which reading finds out.
        let write = stdin.write_all(request).then(|_| future::pending());
        let read = async {
            let mut received = Vec::new();
            let mut cpu_before = Duration::ZERO;
            loop {
                received.reserve(READ_BYTES);
                match time::timeout(STALL, stdout.read_buf(&mut received)).await {
                    Ok(Ok(1..)) => {}
                    Ok(_) => return Err(describe_exit(process).await),
                    Err(_) if !is_trial => continue,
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

    /// Stops the process and takes its exec root away. If that fails, kills it and returns `None`.
    pub(super) async fn suspend(mut self) -> Result<Option<Self>, Error> {
        if !matches!(time::timeout(SLACK, self.spawned.control.detach()).await, Ok(Ok(_))) {
            return self.end().await.map(|()| None);
        }
        lock(&self.borrowed).take();
        Ok(Some(self))
    }

    /// Whether a suspended process has died, has written too much, or has printed something after its response.
    pub(super) fn is_spoiled(&mut self) -> bool {
        let mut rest = [0; 16];
        let is_silent = match self.spawned.stdout.try_read(&mut rest) {
            Ok(read @ 1..) => {
                self.protocol == Protocol::Json && rest[..read].trim_ascii().is_empty()
            }
            Ok(0) => false,
            Err(_) => true,
        };
        !is_silent || self.monitored.exceeded().now_or_never().is_some()
    }

    /// Kills the process and waits until none of its descendants is left.
    pub(super) async fn end(self) -> Result<(), Error> {
        drop(self.spawned);
        match time::timeout(SLACK, self.all_exited).await {
            Ok(_) => Ok(()),
            Err(_) => Err(Error::Late { phase: "killing a persistent worker", limit: SLACK }),
        }
    }

    /// Ends the process, and discards what it wrote into the exec root of `prepared`.
    pub(super) async fn abandon(self, prepared: &Prepared) -> Result<(), Error> {
        self.end().await?;
        prepared.discard_writes().await
    }

    /// Abandons the process, and declines the action for `reason`.
    pub(super) async fn give_up<T>(
        self,
        prepared: &Prepared,
        reason: String,
    ) -> Result<T, Declined> {
        self.abandon(prepared).await?;
        Err(Declined::Because(reason))
    }
}

/// Creates the folder for a process's `/tmp`, its stderr and its changes to an image.
async fn make_folder(cleaner: &Cleaner, has_image: bool) -> Result<SharedFolder, Error> {
    const WHAT: &str = "create the folder of a persistent worker";
    // The folder belongs to no task, and so holds no slot.
    let folder = Arc::new(cleaner.folder("persistent", &Report::to(|_| {})).await?);
    folder.set_reusable(false);
    blocking(WHAT, move || {
        let made = folder.make(&[FolderPart::Temporary, FolderPart::Stderr]);
        let made = made.and_then(|()| if has_image { folder.make_image_parts() } else { Ok(()) });
        made.map(|()| folder).map_err(|error| Error::fault(WHAT, error))
    })
    .await
}

async fn describe_exit(process: &mut bbb_sandbox::Process) -> String {
    match process.wait().await {
        Ok(exit) if exit.out_of_memory => "the tool exceeded its memory limit".into(),
        Ok(exit) => match exit.status {
            Status::Exited(code) => format!("the tool exited with code {code}"),
            Status::Signaled(signal) => format!("the tool was killed by signal {signal}"),
        },
        Err(error) => with_causes(&error),
    }
}
