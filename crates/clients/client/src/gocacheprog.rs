//! The subcommand `gocacheprog`, which Go starts as its build cache
//! (`go doc cmd/go/internal/cacheprog`).
//!
//! Go reads outputs from files, so each has a local copy. Requests that arrive while others are
//! under way share a call. Uploads run in the background, and end before Go exits. If the cluster
//! fails, the build goes on without it.

mod local;
mod protocol;

use std::{
    collections::HashMap,
    io,
    path::PathBuf,
    sync::{Arc, Mutex},
    thread,
    time::{Duration, Instant, SystemTime},
};

use anyhow::Context as _;
use bbb_digest::InstanceName;
use bbb_sync::lock;
use bbb_tool_wire::{
    WireDigest,
    go::{MAX_BATCH, Output, TOOL},
};
use futures::{SinkExt as _, StreamExt as _, channel::mpsc, executor::block_on, future::join};
use tokio::sync::watch;

use self::{
    local::{LocalCache, OutageMark},
    protocol::{Command, Request, Response},
};
use crate::{
    destination::{cannot_write, temporary_beside},
    progress::Progress,
    remote_cas::{LocalBlob, RemoteCas},
    retry::{RetryPolicy, is_unavailable},
    server::ServerArgs,
    warn,
};

const CONCURRENT_BATCHES: usize = 4;
const MAX_QUEUED: usize = 16_384;
/// The token of a CI job lasts minutes, so the connection is made anew after this time.
const RECONNECT_EVERY: Duration = Duration::from_secs(120);

/// The command line of `gocacheprog`.
#[derive(Clone, Debug, PartialEq, Eq, clap::Args)]
pub struct Args {
    /// The folder of the local copy [default: ~/.cache/buildbuildbuild/go]
    #[arg(long, value_name = "DIR")]
    dir: Option<PathBuf>,
    /// Print the numbers of hits and misses at the end
    #[arg(long)]
    stats: bool,
    /// The instance name
    #[arg(long, value_name = "NAME", default_value = "", hide_default_value = true)]
    instance: InstanceName,
    #[command(flatten)]
    server: ServerArgs,
}

/// A `get` that the local copy cannot answer: the id of the request, and the action.
type Lookup = (i64, String);

struct Session {
    args: Args,
    local: LocalCache,
    /// The client, and when it was created.
    connection: tokio::sync::Mutex<Option<(Instant, RemoteCas)>>,
    /// The file that tells later commands of an outage. A job runs Go many times, and only the
    /// first should wait.
    outage: OutageMark,
    /// A failed lookup stops both lookups and uploads.
    all_calls_latch: FailureLatch,
    /// A failed upload stops only uploads, so a read-only caller still gets hits.
    uploads_latch: FailureLatch,
    counts: Mutex<HitStats>,
}

/// Disables one kind of call after its first failure, and cancels such calls in flight.
struct FailureLatch {
    name: &'static str,
    has_failed: watch::Sender<bool>,
}

#[derive(Default)]
struct HitStats {
    local_hits: u64,
    remote_hits: u64,
    /// When each action was missed. The time from then until its `put` is reported as the action's
    /// build time.
    misses: HashMap<String, Instant>,
}

/// Serves Go on stdin and stdout.
///
/// # Errors
/// If the flags are wrong, the local copy cannot be written, or stdin does not have Go's protocol.
pub(crate) async fn run(args: Args) -> anyhow::Result<()> {
    let (_, origin) = args.server.host_and_origin()?;
    let local = LocalCache::open(args.dir.clone())?;
    let session = Arc::new(Session {
        outage: local.outage_mark(&origin),
        local,
        connection: None.into(),
        args,
        all_calls_latch: FailureLatch::new("the cluster's cache"),
        uploads_latch: FailureLatch::new("uploads"),
        counts: Mutex::default(),
    });
    let (lookups, queued_lookups) = mpsc::channel(MAX_QUEUED);
    let (uploads, queued_uploads) = mpsc::channel(MAX_QUEUED);
    Response::capabilities().send();
    let reading = Arc::clone(&session);
    let reader = thread::spawn(move || reading.read_requests(lookups, uploads));
    let lookups = (queued_lookups.ready_chunks(MAX_BATCH))
        .for_each_concurrent(CONCURRENT_BATCHES, |batch| session.look_up(batch));
    let uploads = (queued_uploads.ready_chunks(MAX_BATCH))
        .for_each_concurrent(CONCURRENT_BATCHES, |batch| session.upload(batch));
    join(lookups, uploads).await;
    let close = reader.join().ok().context("the thread that reads requests has failed")??;
    session.local.trim();
    if session.args.stats {
        let HitStats { local_hits, remote_hits, misses } = &*lock(&session.counts);
        warn(&format!(
            "{remote_hits} remote hits, {local_hits} local hits, {} misses",
            misses.len()
        ));
    }
    if let Some(id) = close {
        Response::to(id).send();
    }
    Ok(())
}

impl Session {
    /// Returns the id of the request `close`, unless the input just ends. Blocks.
    fn read_requests(
        &self,
        mut lookups: mpsc::Sender<Lookup>,
        mut uploads: mpsc::Sender<Output>,
    ) -> anyhow::Result<Option<i64>> {
        let mut input = io::stdin().lock();
        while let Some(request) = Request::read(&mut input)? {
            let Request { id, command, action, output_id, body_bytes } = request;
            match command {
                Command::Close => return Ok(Some(id)),
                Command::Get => match self.local.get(&action) {
                    Some((output, path)) => {
                        lock(&self.counts).local_hits += 1;
                        Response::found(id, &output, path).send();
                    }
                    None => block_on(lookups.send((id, action)))?,
                },
                Command::Put => {
                    let digest = protocol::read_body(&mut input, body_bytes, |body| {
                        self.local.add_blob(body)
                    })?;
                    let made_in = lock(&self.counts).misses.get(&action).map(Instant::elapsed);
                    let output = Output {
                        action,
                        blob: WireDigest::of(digest),
                        id: output_id,
                        made_in_us: made_in.unwrap_or_default().as_micros() as u64,
                        made_at_ns: now_ns(),
                    };
                    Response::found(id, &output, self.local.put(&output)?).send();
                    block_on(uploads.send(output))?;
                }
            }
        }
        Ok(None)
    }

    async fn look_up(&self, batch: Vec<Lookup>) {
        let found = self.all_calls_latch.run(self.recording_outage(self.fetch(&batch))).await;
        let mut found = found.unwrap_or_default().into_iter();
        for (id, action) in batch {
            let output = found.next().flatten().filter(|output| output.action == action);
            let output = output.map(without_future_time);
            match output.and_then(|output| Some((self.local.put(&output).ok()?, output))) {
                Some((path, output)) => {
                    lock(&self.counts).remote_hits += 1;
                    Response::found(id, &output, path).send();
                }
                None => {
                    lock(&self.counts).misses.insert(action, Instant::now());
                    Response::miss(id).send();
                }
            }
        }
    }

    /// Returns the output of each action, with its blob in the local copy.
    async fn fetch(&self, batch: &[Lookup]) -> anyhow::Result<Vec<Option<Output>>> {
        let client = self.client().await?;
        let actions: Vec<_> = batch.iter().map(|(_, action)| action).collect();
        let outputs: Vec<Option<Output>> =
            serde_json::from_str(&client.post(TOOL, "lookup", &actions).await?)?;
        let mut downloads = HashMap::new();
        let mut renames = Vec::new();
        for output in outputs.iter().flatten() {
            let digest = output.blob.digest()?;
            if !downloads.contains_key(&digest) && !self.local.use_blob(digest) {
                let path = self.local.blob_path(digest);
                let temporary = temporary_beside(&path)?.into_temp_path();
                downloads.insert(digest, vec![temporary.to_path_buf()]);
                renames.push((temporary, path));
            }
        }
        client.download(&downloads, &Progress::default()).await?;
        for (temporary, path) in renames {
            temporary.persist(&path).with_context(|| cannot_write(&path))?;
        }
        Ok(outputs)
    }

    async fn upload(&self, batch: Vec<Output>) {
        let stored = async {
            let client = self.client().await?;
            let mut files = HashMap::new();
            for output in &batch {
                let digest = output.blob.digest()?;
                files.insert(digest, LocalBlob::File(self.local.blob_path(digest)));
            }
            client.upload(&files, &Progress::default()).await?;
            client.post(TOOL, "store", &batch).await?;
            // Lookups may work while the bucket is down, so only a write shows that an outage is
            // over.
            self.outage.clear();
            Ok(())
        };
        let stored = async { Ok(self.uploads_latch.run(self.recording_outage(stored)).await) };
        self.all_calls_latch.run(stored).await;
    }

    async fn recording_outage<T>(
        &self,
        call: impl Future<Output = anyhow::Result<T>>,
    ) -> anyhow::Result<T> {
        call.await.inspect_err(|error| {
            if is_unavailable(error) {
                self.outage.set();
            }
        })
    }

    /// The client for the next call. After a recent outage, it waits only briefly and does not
    /// retry.
    async fn client(&self) -> anyhow::Result<RemoteCas> {
        let mut connection = self.connection.lock().await;
        let client = match &*connection {
            Some((made, client)) if made.elapsed() < RECONNECT_EVERY => client,
            _ => {
                let client = RemoteCas {
                    connection: self.args.server.connect_with(RetryPolicy::BEST_EFFORT).await?,
                    instance: self.args.instance.clone(),
                };
                &connection.insert((Instant::now(), client)).1
            }
        };
        let policy = if self.outage.is_recent() {
            RetryPolicy::OUTAGE_CHECK
        } else {
            RetryPolicy::BEST_EFFORT
        };
        Ok(RemoteCas { connection: client.connection.with_policy(policy), ..client.clone() })
    }
}

impl FailureLatch {
    fn new(name: &'static str) -> Self {
        Self { name, has_failed: watch::Sender::new(false) }
    }

    /// `None` if this call or another has failed. The first failure is a warning.
    async fn run<T>(&self, call: impl Future<Output = anyhow::Result<T>>) -> Option<T> {
        let mut has_failed = self.has_failed.subscribe();
        let outcome = tokio::select! {
            biased;
            _ = has_failed.wait_for(|it| *it) => return None,
            outcome = call => outcome,
        };
        if let Err(error) = &outcome
            && !self.has_failed.send_replace(true)
        {
            warn(&format!("building on without {}: {error:#}", self.name));
        }
        outcome.ok()
    }
}

/// Resets a creation time in the future to 0. Such a time is from a clock that is ahead, and would
/// outlast `go clean -testcache`.
fn without_future_time(output: Output) -> Output {
    if output.made_at_ns > now_ns() { Output { made_at_ns: 0, ..output } } else { output }
}

fn now_ns() -> u64 {
    SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default().as_nanos() as u64
}
