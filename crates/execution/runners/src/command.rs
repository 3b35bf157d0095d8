//! Runs the command of a call: feeds its stdin, passes its requests on to the cluster, and
//! interrupts it when its caller leaves, its time is over or it meets a limit.

use std::{
    collections::BTreeMap,
    future, io,
    os::fd::OwnedFd,
    pin::pin,
    sync::Arc,
    time::{Duration, SystemTime},
};

use bbb_platform::{
    decimal::format_bytes,
    is_masked_name,
    run::{HOME, MAX_STDIN_BYTES, STAND_INS},
};
use bbb_reapi::{Invalid, status::Code};
use bbb_sandbox_api::{DEFAULT_SEARCH_PATH, Exit, Request, Status, Usage};
use bbb_sync::with_causes;
use bbb_worker::{
    Error,
    parts::{DiskExcess, FolderPart, SANDBOX_GRACE, killed, within},
};
use futures::{FutureExt as _, StreamExt as _, stream::FuturesUnordered};
use tokio::{
    io::AsyncWriteExt as _,
    net::{TcpStream, unix::pipe},
    time::{self, Instant},
};

use crate::{
    OnBuild,
    busy_runner::BusyRunner,
    call::{Call, ResultSender},
    pool::BusyEntry,
    runner::Runner,
};

/// How long a command may take to end after SIGINT. Then its whole runner is killed.
const INTERRUPT_GRACE: Duration = Duration::from_secs(10);

/// How many connections a command may have to the cluster. Further ones wait.
const MAX_CONNECTIONS: usize = 256;

const MEASURE_EVERY: Duration = Duration::from_secs(1);

/// The pause after the log with stdin could not be read.
const READ_AGAIN_AFTER: Duration = Duration::from_millis(500);

const MISSING_OBJECT: &str = "git in the runner needed an object that run has not sent. The runner \
    has the files of HEAD, of its parents and of the base branch, but no older ones and no other \
    branch; run this use of git outside of run";

/// How a command has ended.
pub(crate) struct CommandEnd {
    pub(crate) exit: Exit,
    /// Why the exit code is no verdict, if it is none.
    pub(crate) own_failure: Option<String>,
    /// Set if the runner must not be used again: why, for the caller.
    pub(crate) loss: Option<String>,
}

/// Why there is no [`CommandEnd`].
pub(crate) enum NoEnd {
    /// The runner could not start the command, for example because it has too many processes.
    NotStarted(Error),
    Failed(Error),
}

impl Call {
    pub(crate) async fn run_command(
        &self,
        (entry, busy): (&mut BusyEntry<Runner>, &mut BusyRunner),
        sender: &mut ResultSender,
    ) -> Result<CommandEnd, NoEnd> {
        let sandbox = &mut busy.runner.sandbox;
        let monitored = &mut busy.monitored;
        let update_state = entry.state_updater();
        let secrets = &entry.secret_values;
        let update_build = entry.state_updater();
        let on_build: OnBuild =
            Arc::new(move |id| update_build(&|build| build.invocation = id.clone()));
        // The command's access to the cluster ends when these are dropped.
        let mut connections = FuturesUnordered::new();
        let mut monitored_logs =
            self.runners.worker.disk_monitor.begin(&self.prepared.folder, None);
        let mut measurements = time::interval_at(Instant::now() + MEASURE_EVERY, MEASURE_EVERY);
        let (stdin, feeding) = self.stdin().map_err(|error| Error::fault("make a pipe", error))?;
        let mut feeding = pin!(feeding.fuse());
        let started = SystemTime::now();
        let mut deadline = Instant::now() + self.prepared.timeout();
        let mut is_interrupted = false;
        let mut timed_out = false;
        let mut own_failure = None;
        sandbox.session.start(&self.request(secrets), stdin).await?;
        let ended: Result<Status, String> = loop {
            // Git waits on its connection until it is interrupted.
            let mut _of_git = None;
            tokio::select! {
                status = sandbox.session.wait() => break Ok(status?),
                Ok((connection, _)) = sandbox.listener.accept(), if connections.len() < MAX_CONNECTIONS => {
                    connections.push(self.serve_unless_git(connection, secrets, Arc::clone(&on_build)));
                    continue;
                }
                Some(of_git) = connections.next() => {
                    let Some(connection) = of_git else { continue };
                    (_of_git, own_failure) = (Some(connection), Some(MISSING_OBJECT.to_owned()));
                }
                too_long = &mut feeding => own_failure = Some(too_long),
                _ = measurements.tick() => {
                    let measuring = async { Ok(sandbox.session.control().measure().await) };
                    let sample = within("measuring a runner", SANDBOX_GRACE, measuring).await??;
                    update_state(&|state| state.memory_bytes = sample.resident_bytes);
                    continue;
                }
                excess = monitored.exceeded() => break Err(with_remedy(excess)),
                excess = monitored_logs.exceeded() => break Err(with_remedy(excess)),
                _ = &mut entry.revoked => {
                    let why = "the caller's token was revoked or has expired, which has ended its runner";
                    return Err(Error::Refused(Code::PermissionDenied, why.into()).into());
                }
                () = sender.closed(), if !is_interrupted => {}
                () = time::sleep_until(deadline) => {
                    if is_interrupted {
                        break Err(format!("the command went on for {INTERRUPT_GRACE:?} after SIGINT"));
                    }
                    timed_out = true;
                }
            }
            if !std::mem::replace(&mut is_interrupted, true) {
                sandbox.session.interrupt().await?;
                deadline = Instant::now() + INTERRUPT_GRACE;
            }
        };
        let usage = Usage { wall: started.elapsed().unwrap_or_default(), ..Usage::default() };
        let exit = Exit { timed_out, usage, ..killed(started) };
        Ok(self.judge(busy, ended, CommandEnd { exit, own_failure, loss: None }).await)
    }

    /// Completes `end` with the command's status, or with why it was killed.
    async fn judge(
        &self,
        busy: &mut BusyRunner,
        ended: Result<Status, String>,
        mut end: CommandEnd,
    ) -> CommandEnd {
        let loss = match ended {
            Ok(status) => {
                end.exit.status = status;
                damage(busy, end.exit.has_passed()).await
            }
            Err(why) => Some(why),
        };
        end.loss = loss.map(|why| format!("the runner has ended: {why}"));
        let printed_too_much =
            self.prepared.log_excess(&end.exit, self.runners.worker.settings.limits);
        end.own_failure = (end.own_failure.or(printed_too_much.map(with_remedy)))
            .or(end.loss.clone().filter(|_| !end.exit.has_passed()));
        end
    }

    fn request(&self, secrets: &[String]) -> Request {
        let prepared = &self.prepared;
        let mut environment = BTreeMap::from_iter(prepared.environment().cloned());
        if self.tree.child(STAND_INS).is_some() {
            let path = environment.entry("PATH".into()).or_insert(DEFAULT_SEARCH_PATH.into());
            *path = format!("{path}:{HOME}/{STAND_INS}");
        }
        let arguments = if self.grant.is_spare() {
            // Another caller can read the environment of the server that this command starts.
            environment.retain(|name, _| !is_masked_name(name));
            let command = self.options.warm_command.as_deref().unwrap_or_default();
            ["sh", "-c", command].map(Into::into).into()
        } else {
            prepared.arguments().map(Into::into).collect()
        };
        Request {
            environment: environment
                .into_iter()
                .map(|(name, it)| (name.into(), it.into()))
                .collect(),
            secrets: secrets.to_vec(),
            mount_point: HOME.into(),
            working_directory: prepared.loaded.command.working_directory.as_str().into(),
            limits: self.runners.worker.settings.limits,
            ..Request::new(
                arguments,
                prepared.root.clone(),
                prepared.folder.part(FolderPart::Temporary),
                prepared.stdout(),
                prepared.stderr(),
            )
        }
    }

    /// Passes a connection on to the cluster. Returns it instead if git asks there for an object.
    async fn serve_unless_git(
        &self,
        connection: TcpStream,
        secrets: &[String],
        on_build: OnBuild,
    ) -> Option<TcpStream> {
        // Git begins with a short length in four digits (gitprotocol-pack(5)), and HTTP with a
        // word.
        let mut start = [0];
        if connection.peek(&mut start).await.is_ok() && start == *b"0" {
            return Some(connection);
        }
        let id = &self.prepared.task().submission.invocation;
        self.runners.proxy.serve(connection, &self.grant.token, id, secrets, on_build).await;
        None
    }

    /// The command's stdin, and the work that fills it. That work ends only if the command reads
    /// more than the limit, with the message for the caller.
    fn stdin(&self) -> io::Result<(Option<OwnedFd>, impl Future<Output = String>)> {
        let log = self.options.stdin_log.as_deref();
        let (writer, reader) = log.map(|_| pipe::pipe()).transpose()?.unzip();
        let reader = reader.map(pipe::Receiver::into_blocking_fd).transpose()?;
        if let Some(reader) = &reader {
            // The command has another user, and may open `/dev/stdin`.
            rustix::fs::fchmod(reader, bbb_staging::mode(0o666))?;
        }
        let feeding = async move {
            if let Some((log, writer)) = log.zip(writer)
                && !self.copy_log(log, writer).await
            {
                let limit = format_bytes(MAX_STDIN_BYTES);
                return format!(
                    "the command has read more than {limit} of stdin, the limit of run"
                );
            }
            future::pending().await
        };
        Ok((reader, feeding))
    }

    /// Returns whether the log has ended within the limit. A log that cannot be read must not look
    /// like the end of the input, so this tries for ever. Its writer fails the call if it is lost.
    async fn copy_log(&self, log: &str, mut writer: pipe::Sender) -> bool {
        let mut offset = 0;
        loop {
            let mut pieces = self.runners.proxy.read_log(&self.grant.token, log, offset);
            loop {
                let Some(piece) = pieces.next().await else { return true };
                let Ok(piece) = piece else { break };
                let allowed = piece.len().min((MAX_STDIN_BYTES - offset) as usize);
                if writer.write_all(&piece[..allowed]).await.is_err() {
                    return true;
                }
                if allowed < piece.len() {
                    return false;
                }
                offset += allowed as u64;
            }
            time::sleep(READ_AGAIN_AFTER).await;
        }
    }
}

impl From<Error> for NoEnd {
    fn from(error: Error) -> Self {
        Self::Failed(error)
    }
}

impl From<bbb_sandbox_api::Error> for NoEnd {
    fn from(error: bbb_sandbox_api::Error) -> Self {
        match error {
            bbb_sandbox_api::Error::Invalid(why) => {
                Self::Failed(Invalid::new("command", why).into())
            }
            bbb_sandbox_api::Error::Setup { .. } => {
                Self::NotStarted(Error::fault("start the command", error))
            }
            error => Self::Failed(Error::fault("run the command", error)),
        }
    }
}

/// Why the files or daemons of a runner cannot be trusted after its command, if they cannot.
async fn damage(busy: &mut BusyRunner, has_passed: bool) -> Option<String> {
    match busy.monitored.excess_if_disk_was_full(has_passed).await {
        Ok(None) => {}
        Ok(Some(excess)) => return Some(excess.to_string()),
        Err(error) => return Some(with_causes(&error)),
    }
    let sample = busy.runner.sandbox.session.control().measure().await;
    (!sample.is_ok_and(|sample| !sample.has_lost_process))
        .then(|| "it may have lost a process for lack of memory, or its network".into())
}

fn with_remedy(excess: DiskExcess) -> String {
    format!("{excess}; {}", excess.remedy())
}
