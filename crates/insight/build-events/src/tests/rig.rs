//! The fixture of these tests: a node's components for build events, and a client that sends
//! streams to them.

use std::{
    io,
    sync::{Arc, Mutex},
    time::Duration,
};

use bbb_digest::{Digest, InstanceName};
use bbb_dyn_async::dyn_async;
use bbb_lifecycle::TaskGroup;
use bbb_rows::AnyRow;
use futures::{
    StreamExt as _, TryStreamExt as _,
    stream::{self, BoxStream},
};
use object_store::ObjectStore;
use prost::Message as _;

use crate::{
    Acks, Build, BuildMaintenance, Builds, Ingest, MaintenanceHost, MessagePiece, Retention, Spool,
    StreamError,
    proto::{Event, Response},
    script,
};

pub(super) const ID: &str = "0a-1b";
pub(super) const HOUR: Duration = Duration::from_secs(3600);

pub(super) struct Node {
    pub builds: Builds,
    pub ingest: Ingest,
    pub host: Arc<RecordingHost>,
    pub tasks: TaskGroup,
}

#[derive(Default)]
pub(super) struct RecordingHost {
    pub rows: Mutex<Vec<AnyRow>>,
    pub renewed: Mutex<Vec<Digest>>,
}

#[dyn_async]
impl MaintenanceHost for RecordingHost {
    fn sweeps(&self) -> bool {
        true
    }

    async fn record(&self, rows: Vec<AnyRow>) {
        self.rows.lock().unwrap().extend(rows);
    }

    async fn renew(&self, _: &InstanceName, digests: &[Digest]) -> io::Result<()> {
        self.renewed.lock().unwrap().extend(digests);
        Ok(())
    }
}

impl Node {
    pub(super) fn start(store: &Arc<impl ObjectStore>, spool: Option<Spool>) -> Self {
        let tasks = TaskGroup::new("test");
        let builds = Builds::with_spool(Arc::clone(store) as _, spool, 0);
        let host = Arc::<RecordingHost>::default();
        let retention = Retention { keep: 24 * HOUR, renew_every: Some(HOUR) };
        let maintenance = BuildMaintenance::start(builds.clone(), host.clone(), retention, &tasks);
        let ingest = Ingest::new(maintenance, Arc::default(), 0, &tasks);
        Self { builds, ingest, host, tasks }
    }

    /// Sends a stream, and returns the acknowledged numbers.
    pub(super) async fn send(&self, requests: &[Vec<u8>]) -> Vec<u64> {
        let acks: Vec<_> = self.ingest.receive(None, pieces(requests)).try_collect().await.unwrap();
        acks.into_iter().flat_map(numbers).collect()
    }

    /// Sends requests and leaves the stream open.
    pub(super) fn open(
        &self,
        requests: &[Vec<u8>],
    ) -> BoxStream<'static, Result<Acks, StreamError>> {
        self.ingest.receive(None, pieces(requests).chain(stream::pending()).boxed())
    }

    /// The build, once a cached model has become stale.
    pub(super) async fn build(&self) -> Option<Arc<Build>> {
        tokio::time::sleep(Duration::from_secs(1)).await;
        self.builds.get(ID).await.unwrap()
    }
}

pub(super) fn encoded(events: impl IntoIterator<Item = Event>) -> Vec<Vec<u8>> {
    script::encoded(ID, events)
}

pub(super) fn numbers(acks: Acks) -> Vec<u64> {
    acks.responses().map(|bytes| Response::decode(&*bytes).unwrap().sequence).collect()
}

/// All keys, but for that of a measurement of the clock which may be under way.
pub(super) async fn keys(store: &impl ObjectStore) -> Vec<String> {
    let keys = store.list(None).map_ok(|meta| meta.location.to_string());
    let mut keys: Vec<_> = keys.try_collect().await.unwrap();
    keys.retain(|key| !key.starts_with("inv-clock/"));
    keys.sort();
    keys
}

fn pieces(requests: &[Vec<u8>]) -> BoxStream<'static, Result<MessagePiece, StreamError>> {
    let piece = |bytes: Vec<u8>| Ok(MessagePiece { bytes: bytes.into(), ends_message: true });
    stream::iter(requests.to_vec()).map(piece).boxed()
}
