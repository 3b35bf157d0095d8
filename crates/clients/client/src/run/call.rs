//! Executes the action of a call exactly once: prints its output as it comes, follows it across
//! lost connections, and interrupts it after Ctrl-C or when nobody reads its output.

use std::{
    collections::HashMap,
    future,
    io::{self, Write as _},
    pin::pin,
    sync::{
        OnceLock,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use anyhow::Context as _;
use bbb_action_diff::Printable;
use bbb_digest::{Digest, Function};
use bbb_reapi::{
    REQUEST_METADATA_HEADER, ToProto as _,
    proto::{
        longrunning::{
            CancelOperationRequest, Operation, operation, operations_client::OperationsClient,
        },
        reapi::{self, execution_client::ExecutionClient},
    },
};
use futures::{
    FutureExt as _, Stream, TryStreamExt as _, future::Fuse, future::FusedFuture, stream,
};
use http::HeaderMap;
use prost::Message as _;
use tokio::{
    signal::unix::{Signal, SignalKind, signal},
    sync::Notify,
    time::{sleep, timeout},
};
use tonic::{Code, Streaming, metadata::MetadataValue};

use super::{record::CallRecord, stdin::InputLog, tree::InputTree};
use crate::{
    connection::Connection,
    remote_cas::{LocalBlob, RemoteCas},
    remote_command::activity,
    retry::{CallError, RetryPolicy, connect_error_in, error_from_status},
    stream_reader::StreamReader,
    warn,
};

/// A node repeats an operation's state every 30 s, so a longer silence is a lost connection.
const MAX_SILENCE: Duration = Duration::from_secs(45);

/// After Ctrl-C, the worker gives the command 10 s to end.
const INTERRUPT_WAIT: Duration = Duration::from_secs(15);

/// How long the report of a failure may delay the exit.
const REPORT_WAIT: Duration = Duration::from_secs(5);

/// A call that is queued for this long says so.
const QUIET_WAIT: Duration = Duration::from_secs(3);

/// A call that a stopping node has given back is sent again so often, each time after a longer
/// pause.
const MAX_RESENDS: u32 = 15;
const RESEND_PAUSE: Duration = Duration::from_millis(500);

const MAY_HAVE_RUN: &str = "lost the call, whose command may have run";

/// A call that is ready to be sent.
pub(super) struct Call<'a> {
    pub(super) cas: &'a RemoteCas,
    pub(super) tree: &'a InputTree<'a>,
    /// The encoded `Action` and `Command`.
    pub(super) action: Vec<u8>,
    pub(super) command: Vec<u8>,
    /// For `Execute` alone.
    pub(super) headers: HeaderMap,
    pub(super) record: &'a CallRecord,
    /// Called once the command has started.
    pub(super) on_start: &'a dyn Fn(),
}

/// How a call has ended, if not by a failure of ours.
pub(super) enum Ended {
    /// The command has run to its end.
    Exited(Box<Exited>),
    /// This process got the signal with this number, or its output was closed.
    Interrupted(i32),
    /// The cluster has interrupted the command at its timeout.
    TimedOut,
    /// The command did not start, because the cluster lacks blobs.
    MissingInputs(String),
    /// The command did not start, because a node is stopping or cannot be reached.
    NotStarted(String),
}

/// A call whose command has run to its end.
pub(super) struct Exited {
    pub(super) result: reapi::ActionResult,
    /// What the worker says of the result.
    pub(super) message: String,
    /// The name of the call's operation.
    pub(super) operation: String,
}

/// Prints each byte of the command's stdout and stderr once.
#[derive(Default)]
struct Printer {
    printed_bytes: [AtomicU64; 2],
    failure: OnceLock<io::Error>,
    /// Notified when a reader has closed its pipe.
    closed: Notify,
}

/// The signals that interrupt a call, each with its number.
struct Interrupts([(Signal, i32); 3]);

impl Call<'_> {
    /// Sends the files and executes the call, again if its command has certainly not started.
    pub(super) async fn make(self, input: Option<&mut InputLog>) -> anyhow::Result<Ended> {
        let mut interrupts = Interrupts::listen()?;
        let input_failure = async {
            if let Some(input) = input {
                input.forward().await?;
            }
            future::pending().await
        };
        let mut stop = pin!(async {
            tokio::select! {
                number = interrupts.next() => Ok(Ended::Interrupted(number)),
                failure = input_failure => failure,
            }
        });
        let blob = |bytes: &Vec<u8>| {
            (Digest::of(Function::Sha256, bytes), LocalBlob::Bytes(bytes.clone().into()))
        };
        let messages = HashMap::from([&self.action, &self.command].map(blob));
        let (mut cas, mut trusts_directories, mut refusals) = (self.cas.clone(), true, 0);
        loop {
            let sending = async {
                sleep(RESEND_PAUSE * refusals).await;
                self.tree.upload(&cas, messages.clone(), trusts_directories).await
            };
            tokio::select! {
                sent = sending => sent?,
                ended = &mut stop => return ended,
            }
            match execute(&self, &mut stop).await? {
                Ended::MissingInputs(_) if trusts_directories => trusts_directories = false,
                Ended::NotStarted(_) if refusals < MAX_RESENDS => {
                    refusals += 1;
                    // The upload waits for a node that restarts.
                    cas.connection = cas.connection.with_policy(RetryPolicy::LOG_FOLLOWING);
                }
                ended => return Ok(ended),
            }
        }
    }
}

/// Executes `call` once. If `stop` resolves, the command is interrupted and that is its end.
async fn execute(
    call @ Call { cas, record, on_start, .. }: &Call<'_>,
    stop: impl Future<Output = anyhow::Result<Ended>>,
) -> anyhow::Result<Ended> {
    let (first, rest) = match submit(call).await? {
        Ok(updates) => updates,
        Err(why) => return Ok(Ended::NotStarted(why)),
    };
    record.accepted();
    let connection = cas.connection.with_policy(RetryPolicy::LOG_FOLLOWING);
    let name = first.name.clone();
    let mut updates = pin!(updates(&connection, &name, first, rest));
    let printer = Printer::default();
    let mut printing = pin!(Fuse::terminated());
    let mut waiting = pin!(sleep(QUIET_WAIT).fuse());
    let mut has_logs = false;
    let mut stop = pin!(async {
        tokio::select! {
            ended = stop => ended,
            () = printer.closed.notified() => Ok(Ended::Interrupted(SignalKind::pipe().as_raw_value())),
        }
    });
    let response = loop {
        let update = tokio::select! {
            update = updates.try_next() => update.context(MAY_HAVE_RUN)?.context(MAY_HAVE_RUN)?,
            () = &mut printing, if !printing.is_terminated() => continue,
            () = &mut waiting, if !waiting.is_terminated() => {
                warn("waiting for a suitable worker with a free place for a call");
                continue;
            }
            ended = &mut stop => return interrupt(&connection, &name, printing).await.and(ended),
        };
        activity(&update).inspect(|text| warn(&Printable(text).to_string()));
        let metadata =
            reapi::ExecuteOperationMetadata::decode(&*update.metadata.unwrap_or_default().value)?;
        if metadata.stage() != reapi::execution_stage::Value::Queued {
            waiting.set(Fuse::terminated());
        }
        match update.result {
            Some(operation::Result::Error(status)) => anyhow::bail!(status.message),
            Some(operation::Result::Response(it)) => {
                break reapi::ExecuteResponse::decode(&*it.value)?;
            }
            None if has_logs || metadata.stdout_stream_name.is_empty() => {}
            None => {
                has_logs = true;
                on_start();
                let names = [metadata.stdout_stream_name, metadata.stderr_stream_name];
                printing.set(printer.follow(&connection, names).fuse());
            }
        }
    };
    if response.result.is_some() && !has_logs {
        on_start();
    }
    let has_failed = response.status.as_ref().is_some_and(|status| status.code != Code::Ok as i32);
    let ended = printer.finish(cas, response, &name).await;
    if has_failed { ended } else { or_report_failure(&cas.connection, &name, ended).await }
}

/// Returns the `result` of a step that follows the command. If that step has failed, cancels the
/// ended operation, by which the cluster learns that the call has failed.
pub(super) async fn or_report_failure<T>(
    connection: &Connection,
    operation: &str,
    result: anyhow::Result<T>,
) -> anyhow::Result<T> {
    if result.is_err()
        && !matches!(timeout(REPORT_WAIT, cancel(connection, operation)).await, Ok(Ok(())))
    {
        warn(
            "the cluster was not told of this failure, so the call's page has the verdict of its command",
        );
    }
    result
}

/// Sends `Execute`, and returns the operation's first state and its later ones. The inner error
/// says why it was not sent. After any other failure, it may have arrived.
async fn submit(
    Call { cas, action, headers, record, .. }: &Call<'_>,
) -> anyhow::Result<Result<(Operation, Streaming<Operation>), String>> {
    let mut connection = cas.connection.clone();
    connection.headers.extend(headers.clone());
    let mut request = connection.request(reapi::ExecuteRequest {
        instance_name: cas.instance.to_string(),
        action_digest: Some(Digest::of(Function::Sha256, action).to_proto()),
        skip_cache_lookup: true,
        inline_stdout: true,
        inline_stderr: true,
        ..Default::default()
    });
    let tool_details = Some(reapi::ToolDetails { tool_name: "run".into(), ..Default::default() });
    let metadata = reapi::RequestMetadata {
        tool_details,
        tool_invocation_id: record.id().to_owned(),
        action_mnemonic: "Run".into(),
        ..Default::default()
    };
    let metadata = MetadataValue::from_bytes(&metadata.encode_to_vec());
    request.metadata_mut().insert_bin(REQUEST_METADATA_HEADER, metadata);
    let submitting = async {
        let mut updates =
            ExecutionClient::new(connection.channel.clone()).execute(request).await?.into_inner();
        tonic::Result::Ok((updates.message().await?, updates))
    };
    let submitted = timeout(RetryPolicy::LONG.max_wait, submitting).await.context(MAY_HAVE_RUN)?;
    match submitted {
        Ok((first, updates)) => Ok(Ok((first.context(MAY_HAVE_RUN)?, updates))),
        Err(status) if let Some(error) = connect_error_in(&status) => Ok(Err(format!("{error:#}"))),
        // Only a status that tonic has made from a broken connection has a source.
        Err(status) if std::error::Error::source(&status).is_some() => {
            Err(error_from_status(status).context(MAY_HAVE_RUN))
        }
        Err(status) => Err(error_from_status(status)),
    }
}

/// The states of an operation. After a lost connection, they go on through `WaitExecution`.
fn updates<'a>(
    connection: &'a Connection,
    name: &'a str,
    first: Operation,
    rest: Streaming<Operation>,
) -> impl Stream<Item = anyhow::Result<Operation>> + 'a {
    let reconnect = move || async move {
        let request = connection.request(reapi::WaitExecutionRequest { name: name.to_owned() });
        let mut client = ExecutionClient::new(connection.channel.clone());
        let lost = |status: tonic::Status| match status.code() {
            // A node that has just started may not have found the others yet.
            Code::NotFound => {
                CallError::Unavailable("the cluster no longer knows it, as after a restart".into())
                    .into()
            }
            _ => error_from_status(status),
        };
        let mut updates = client.wait_execution(request).await.map_err(lost)?.into_inner();
        let update = updates.message().await.map_err(lost)?;
        Ok((update.context("the node has sent no state")?, updates))
    };
    stream::try_unfold((Some(first), rest), move |(first, mut rest)| async move {
        let (update, rest) = match first {
            Some(first) => (first, rest),
            None => match timeout(MAX_SILENCE, rest.message()).await {
                Ok(Ok(Some(update))) => (update, rest),
                _ => connection.retrying(reconnect).await?,
            },
        };
        Ok(Some((update, (None, rest))))
    })
}

/// Cancels the call, and prints its last output. Another signal ends that wait.
async fn interrupt(
    connection: &Connection,
    name: &str,
    printing: impl FusedFuture<Output = ()>,
) -> anyhow::Result<()> {
    let mut interrupts = Interrupts::listen()?;
    let ending = async {
        cancel(connection, name).await?;
        // The logs end when the command has ended and its runner is free again.
        if !printing.is_terminated() {
            printing.await;
        }
        Ok(())
    };
    tokio::select! {
        ended = timeout(INTERRUPT_WAIT, ending) => ended.unwrap_or(Ok(())),
        _ = interrupts.next() => Ok(()),
    }
}

async fn cancel(connection: &Connection, name: &str) -> anyhow::Result<()> {
    let attempt = || async {
        let request = connection.request(CancelOperationRequest { name: name.to_owned() });
        let mut client = OperationsClient::new(connection.channel.clone());
        client.cancel_operation(request).await.map(drop).map_err(error_from_status)
    };
    connection.retrying(attempt).await.context("cannot interrupt the command")
}

impl Printer {
    /// Prints the live logs until they end. After a failure, [`Self::finish`] prints the rest.
    async fn follow(&self, connection: &Connection, [stdout, stderr]: [String; 2]) {
        let follow = async |index, name| {
            let mut reader = StreamReader::new(connection.clone(), name);
            while let Ok(Some(piece)) = reader.next().await {
                self.print(index, &piece);
            }
        };
        tokio::join!(follow(0, stdout), follow(1, stderr));
    }

    /// Prints what the live logs have not, and interprets the response.
    async fn finish(
        &self,
        cas: &RemoteCas,
        response: reapi::ExecuteResponse,
        operation: &str,
    ) -> anyhow::Result<Ended> {
        let reapi::ExecuteResponse { result, status, message, .. } = response;
        let streams = result.iter().flat_map(|it| {
            [(&it.stdout_raw, &it.stdout_digest), (&it.stderr_raw, &it.stderr_digest)]
        });
        for (index, (raw, digest)) in streams.enumerate() {
            let offset = self.printed_bytes[index].load(Ordering::Relaxed);
            let Some(digest) = digest.as_ref().filter(|_| raw.is_empty()) else {
                self.print(index, raw.get(offset as usize..).unwrap_or_default());
                continue;
            };
            let digest = bbb_reapi::digest(Function::Sha256, digest)?;
            if offset < digest.size_bytes() {
                let rest = cas.read_range(digest, offset..digest.size_bytes()).await?;
                let mut pieces = rest.into_stream();
                while let Some(piece) = pieces.try_next().await? {
                    self.print(index, &piece);
                }
            }
        }
        if let Some(error) = self.failure.get() {
            anyhow::bail!("cannot print the command's output: {error}");
        }
        let status = status.unwrap_or_default();
        match Code::from(status.code) {
            Code::Ok => {
                let result = result.context("the response has no result")?;
                Ok(Ended::Exited(Box::new(Exited { result, message, operation: operation.into() })))
            }
            Code::FailedPrecondition if result.is_none() && !status.details.is_empty() => {
                Ok(Ended::MissingInputs(status.message))
            }
            Code::Unavailable if result.is_none() => Ok(Ended::NotStarted(status.message)),
            Code::DeadlineExceeded => Ok(Ended::TimedOut),
            _ => anyhow::bail!("{}", Printable(&status.message)),
        }
    }

    fn print(&self, index: usize, bytes: &[u8]) {
        self.printed_bytes[index].fetch_add(bytes.len() as u64, Ordering::Relaxed);
        let written = match index {
            0 => io::stdout().write_all(bytes).and_then(|()| io::stdout().flush()),
            _ => io::stderr().write_all(bytes),
        };
        match written {
            Ok(()) => {}
            Err(error) if error.kind() == io::ErrorKind::BrokenPipe => self.closed.notify_one(),
            Err(error) => drop(self.failure.set(error)),
        }
    }
}

impl Interrupts {
    fn listen() -> io::Result<Self> {
        let listen = |kind: SignalKind| io::Result::Ok((signal(kind)?, kind.as_raw_value()));
        Ok(Self([
            listen(SignalKind::interrupt())?,
            listen(SignalKind::terminate())?,
            listen(SignalKind::hangup())?,
        ]))
    }

    async fn next(&mut self) -> i32 {
        let each =
            self.0.iter_mut().map(|(signal, number)| Box::pin(signal.recv().map(|_| *number)));
        futures::future::select_all(each).await.0
    }
}
