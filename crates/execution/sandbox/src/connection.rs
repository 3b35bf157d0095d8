//! The node's connection to one launcher process: spawns the launcher, sends it calls, and routes
//! its reports to the waiting executions. Used by `linux_sandbox`.
//!
//! A writer thread and a reader thread keep blocking I/O off the async runtime. The reader ends
//! when the launcher and all inits have closed the report pipe, so a lost launcher's actions are
//! dead by then.

use std::any::Any;
use std::collections::HashMap;
use std::io::{self, PipeReader, Write};
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::sync::mpsc::{Receiver, Sender, channel};
use std::sync::{Arc, Mutex, PoisonError};
use std::thread;

use tokio::sync::oneshot;

use crate::StartError;
use crate::message::{Call, ExitReport, Features, Report, Settings};
use crate::tool_watch::ToolOverlays;
use crate::wire;
use crate::{descriptors, launcher};

/// How an execution ended, according to the first report about it.
#[derive(Clone, Debug)]
pub(crate) enum ExecutionOutcome {
    Ended(ExitReport),
    /// The step `what` failed with the error number `code`, before the command ran.
    Failed {
        what: String,
        code: i32,
    },
    /// The init or the launcher ended without reporting a result.
    Lost,
}

struct PendingExecution {
    /// `None` once the outcome has been sent.
    outcome: Option<oneshot::Sender<ExecutionOutcome>>,
    /// Keeps the action's folders from being removed until its processes have exited.
    _guard: Option<Arc<dyn Any + Send + Sync>>,
}

/// Unfinished requests by id. `None` once the launcher has exited.
type PendingExecutions = Mutex<Option<HashMap<u64, PendingExecution>>>;

/// A running launcher. Dropping it ends the launcher and all its actions.
pub(crate) struct LauncherConnection {
    /// Frames to be written. Unbounded, but each execution adds at most two: its request and its
    /// cancellation.
    frames: Sender<(Vec<u8>, Vec<OwnedFd>)>,
    pending: Arc<PendingExecutions>,
    pid: u32,
    features: Features,
}

impl LauncherConnection {
    /// Starts a launcher and waits until it can take requests. Also returns its overlays of
    /// [`Settings::tool_folders`].
    pub(crate) fn start(
        binary: Option<&Path>,
        settings: &Settings,
    ) -> Result<(Self, Option<ToolOverlays>), StartError> {
        let (ours, theirs) = UnixStream::pair().map_err(StartError::Execute)?;
        let (mut reports, writer) = io::pipe().map_err(StartError::Execute)?;
        let child = Command::new(binary.unwrap_or(Path::new("/proc/self/exe")))
            .arg(launcher::ARGUMENT)
            .env_clear()
            .stdin(Stdio::from(OwnedFd::from(theirs)))
            .stdout(Stdio::from(writer))
            .spawn()
            .map_err(StartError::Execute)?;
        let frame = wire::to_frame(&Call::Configure(Box::new(settings.clone())))
            .map_err(|_| StartError::Config("folders are too many or too long".into()))?;
        let mut child = ReapedOnDrop(child);
        let features = match (&ours).write_all(&frame).and_then(|()| wire::read_body(&mut reports))
        {
            Ok(Some(body)) => match wire::from_body::<Report>(&body) {
                Ok(Report::Ready(features)) => features,
                Ok(Report::Failed { what, code, .. }) => {
                    return Err(StartError::Setup {
                        what,
                        source: io::Error::from_raw_os_error(code),
                    });
                }
                Ok(Report::BadPath { is_required, what, code }) => {
                    let source = io::Error::from_raw_os_error(code);
                    return Err(if is_required {
                        StartError::Show { what, source }
                    } else {
                        StartError::Hide { what, source }
                    });
                }
                _ => return Err(StartError::Ended),
            },
            _ => return Err(StartError::Ended),
        };
        let overlays = receive_overlays(&ours, settings)?;
        let (frames, to_write) = channel();
        let pending = Arc::new(Mutex::new(Some(HashMap::new())));
        let pid = child.0.id();
        let reader_pending = Arc::clone(&pending);
        thread::Builder::new()
            .name("sandbox-reports".into())
            .spawn(move || {
                read_reports(reports, &reader_pending);
                child.wait();
                fail_pending(&reader_pending);
            })
            .map_err(StartError::Execute)?;
        thread::Builder::new()
            .name("sandbox-calls".into())
            .spawn(move || write_frames(&ours, &to_write))
            .map_err(StartError::Execute)?;
        Ok((LauncherConnection { frames, pending, pid, features }, overlays))
    }

    /// The launcher's startup report.
    pub(crate) fn features(&self) -> &Features {
        &self.features
    }

    /// The launcher's process id.
    pub(crate) fn pid(&self) -> u32 {
        self.pid
    }

    /// Whether the launcher has exited.
    pub(crate) fn is_lost(&self) -> bool {
        self.pending.lock().unwrap_or_else(PoisonError::into_inner).is_none()
    }

    /// Sends the encoded request `id` with its `descriptors`, and retains `guard` until all
    /// processes of the action have exited. Returns `None` without sending if the launcher has
    /// exited.
    pub(crate) fn send(
        &self,
        id: u64,
        frame: Vec<u8>,
        descriptors: Vec<OwnedFd>,
        guard: Option<Arc<dyn Any + Send + Sync>>,
    ) -> Option<oneshot::Receiver<ExecutionOutcome>> {
        let (outcome, receiver) = oneshot::channel();
        self.pending
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .as_mut()?
            .insert(id, PendingExecution { outcome: Some(outcome), _guard: guard });
        // If the writer has exited, the reader will soon report the launcher as lost.
        let _ = self.frames.send((frame, descriptors));
        Some(receiver)
    }

    /// Asks the launcher to kill the action `id`.
    pub(crate) fn cancel(&self, id: u64) {
        self.notify(&Call::Cancel(id));
    }

    /// Sends a call that has no answer.
    pub(crate) fn notify(&self, call: &Call) {
        if let Ok(frame) = wire::to_frame(call) {
            let _ = self.frames.send((frame, Vec::new()));
        }
    }
}

/// A child process that is killed and reaped on drop.
struct ReapedOnDrop(Child);

impl ReapedOnDrop {
    fn wait(&mut self) {
        let _ = self.0.wait();
    }
}

impl Drop for ReapedOnDrop {
    fn drop(&mut self) {
        // No effect if the child was already reaped.
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// The launcher sends them before it reports that it is ready.
fn receive_overlays(
    socket: &UnixStream,
    settings: &Settings,
) -> Result<Option<ToolOverlays>, StartError> {
    if settings.tool_folders.is_empty() {
        return Ok(None);
    }
    let mut is_overlay = vec![0; settings.tool_folders.len()];
    let received = descriptors::receive(socket, &mut is_overlay);
    let (_, descriptors) = received.map_err(|errno| StartError::Execute(errno.into()))?;
    let root = descriptors.into_iter().flatten().next().ok_or(StartError::Ended)?;
    let folders = settings.tool_folders.iter().zip(is_overlay).filter(|(_, flag)| *flag == 1);
    let folders = folders.map(|(folder, _)| folder.clone()).collect();
    Ok(Some(ToolOverlays { root, folders, links: Vec::new() }))
}

fn write_frames(mut to: &UnixStream, frames: &Receiver<(Vec<u8>, Vec<OwnedFd>)>) {
    while let Ok((frame, passed)) = frames.recv() {
        let sent = if passed.is_empty() { Ok(0) } else { descriptors::send(to, &frame, &passed) };
        drop(passed);
        if !sent.is_ok_and(|sent| to.write_all(&frame[sent..]).is_ok()) {
            // The launcher exits at end-of-file, so that pending executions fail instead of waiting
            // for ever.
            return;
        }
    }
}

fn read_reports(mut reports: PipeReader, pending: &PendingExecutions) {
    while let Ok(Some(body)) = wire::read_body(&mut reports) {
        let Ok(report) = wire::from_body::<Report>(&body) else { return };
        let mut pending = pending.lock().unwrap_or_else(PoisonError::into_inner);
        let Some(pending) = pending.as_mut() else { return };
        match report {
            Report::Ready(_) | Report::BadPath { .. } => {}
            Report::Failed { id, what, code } => {
                // The entry, and so its guard, stays until `Gone`.
                if let Some(execution) = pending.get_mut(&id) {
                    execution.notify(ExecutionOutcome::Failed { what, code });
                }
            }
            Report::Ended { id, exit_report } => {
                if let Some(mut execution) = pending.remove(&id) {
                    execution.notify(ExecutionOutcome::Ended(*exit_report));
                }
            }
            Report::Gone(id) => {
                if let Some(mut execution) = pending.remove(&id) {
                    execution.notify(ExecutionOutcome::Lost);
                }
            }
        }
    }
}

fn fail_pending(pending: &PendingExecutions) {
    let lost = pending.lock().unwrap_or_else(PoisonError::into_inner).take();
    for mut execution in lost.unwrap_or_default().into_values() {
        execution.notify(ExecutionOutcome::Lost);
    }
}

impl PendingExecution {
    fn notify(&mut self, outcome: ExecutionOutcome) {
        if let Some(sender) = self.outcome.take() {
            let _ = sender.send(outcome);
        }
    }
}
