//! Executes the action of a call exactly once: prints its output as it comes, follows it across
//! lost connections, and passes Ctrl-C on.

use std::{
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
use bbb_platform::run::REPOSITORY;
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
    FutureExt as _, Stream, TryStreamExt as _, future::Fuse, future::FusedFuture as _, stream,
};
use http::HeaderMap;
use prost::Message as _;
use tokio::{
    signal::unix::{Signal, SignalKind, signal},
    time::{sleep, timeout},
};
use tonic::{Code, Streaming, metadata::MetadataValue};

use crate::{
    connection::Connection,
    remote_cas::RemoteCas,
    remote_command::activity,
    retry::{RetryPolicy, error_from_status},
    stream_reader::StreamReader,
    warn,
};

/// A node repeats an operation's state every 30 s, so a longer silence is a lost connection.
const MAX_SILENCE: Duration = Duration::from_secs(45);

/// After Ctrl-C, the worker gives the command 10 s to end.
const INTERRUPT_WAIT: Duration = Duration::from_secs(15);

/// A call that is queued for this long says so.
const QUIET_WAIT: Duration = Duration::from_secs(3);

const MAY_HAVE_RUN: &str = "lost the call, whose command may have run";

/// How a call has ended, if not by a failure of ours.
pub(super) enum Ended {
    /// The command's result, and the worker's message.
    Exited(Box<reapi::ActionResult>, String),
    /// This process got the signal with this number.
    Interrupted(i32),
    /// The command did not start, because the cluster lacks blobs.
    MissingInputs(String),
}

/// Prints each byte of the command's stdout and stderr once.
#[derive(Default)]
struct Printer {
    printed_bytes: [AtomicU64; 2],
    failure: OnceLock<io::Error>,
}

/// The signals that interrupt a call, each with its number.
struct Interrupts([(Signal, i32); 3]);

pub(super) async fn execute(
    cas: &RemoteCas,
    action: Digest,
    secrets: &HeaderMap,
    record: &super::CallRecord,
) -> anyhow::Result<Ended> {
    let mut interrupts = Interrupts::listen()?;
    let (first, rest) = submit(cas, action, secrets, record.id()).await?;
    record.accepted();
    let connection = cas.connection.with_policy(RetryPolicy::LOG_FOLLOWING);
    let name = first.name.clone();
    let mut updates = pin!(updates(&connection, &name, first, rest));
    let printer = Printer::default();
    let mut printing = pin!(Fuse::terminated());
    let mut waiting = pin!(sleep(QUIET_WAIT).fuse());
    let mut has_logs = false;
    let response = loop {
        let update = tokio::select! {
            update = updates.try_next() => update.context(MAY_HAVE_RUN)?.context(MAY_HAVE_RUN)?,
            () = &mut printing, if !printing.is_terminated() => continue,
            () = &mut waiting, if !waiting.is_terminated() => {
                warn("waiting for a worker with a free place for a call");
                continue;
            }
            number = interrupts.next() => {
                let ending = async {
                    cancel(&connection, &name).await?;
                    // The logs end when the command has ended and its runner is free again.
                    if !printing.is_terminated() {
                        printing.await;
                    }
                    anyhow::Ok(())
                };
                tokio::select! {
                    ended = timeout(INTERRUPT_WAIT, ending) => ended.unwrap_or(Ok(()))?,
                    _ = interrupts.next() => {}
                }
                return Ok(Ended::Interrupted(number));
            }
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
                let names = [metadata.stdout_stream_name, metadata.stderr_stream_name];
                printing.set(printer.follow(&connection, names).fuse());
            }
        }
    };
    printer.finish(cas, response).await
}

/// Sends `Execute`, and returns the operation's first state and its later ones. It is never sent
/// again, because the first request may have arrived.
async fn submit(
    cas: &RemoteCas,
    action: Digest,
    secrets: &HeaderMap,
    id: &str,
) -> anyhow::Result<(Operation, Streaming<Operation>)> {
    let mut connection = cas.connection.clone();
    connection.headers.extend(secrets.clone());
    let mut request = connection.request(reapi::ExecuteRequest {
        instance_name: cas.instance.to_string(),
        action_digest: Some(action.to_proto()),
        skip_cache_lookup: true,
        inline_stdout: true,
        inline_stderr: true,
        ..Default::default()
    });
    let tool_details = Some(reapi::ToolDetails { tool_name: "run".into(), ..Default::default() });
    let metadata = reapi::RequestMetadata {
        tool_details,
        tool_invocation_id: id.to_owned(),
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
        Ok((first, updates)) => Ok((first.context(MAY_HAVE_RUN)?, updates)),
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
            Code::NotFound => anyhow::anyhow!("the cluster no longer knows it, as after a restart"),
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
                Ok(Ended::Exited(Box::new(result.context("the response has no result")?), message))
            }
            Code::FailedPrecondition if result.is_none() && !status.details.is_empty() => {
                Ok(Ended::MissingInputs(status.message))
            }
            Code::DeadlineExceeded => {
                anyhow::bail!(
                    "the command was interrupted after the cluster's --max_action_timeout"
                )
            }
            // An earlier release takes the properties of a call for labels of workers.
            _ if status.message.contains(&format!("it has no {REPOSITORY} ")) => {
                anyhow::bail!("the node is too old for run, which needs release 0.6.0 or later")
            }
            _ => anyhow::bail!("{}", Printable(&status.message)),
        }
    }

    /// A reader that has closed its pipe does not stop the command.
    fn print(&self, index: usize, bytes: &[u8]) {
        self.printed_bytes[index].fetch_add(bytes.len() as u64, Ordering::Relaxed);
        let written = match index {
            0 => io::stdout().write_all(bytes).and_then(|()| io::stdout().flush()),
            _ => io::stderr().write_all(bytes),
        };
        if let Some(error) = written.err().filter(|it| it.kind() != io::ErrorKind::BrokenPipe) {
            self.failure.get_or_init(|| error);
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
