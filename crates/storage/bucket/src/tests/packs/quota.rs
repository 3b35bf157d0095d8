//! The quota of the simulated server.

use std::{
    sync::{Arc, Mutex},
    time::Duration,
};

use bbb_dyn_async::dyn_async;
use bbb_sync::lock;
use bbb_test_bucket::{Op, Request, Script, TestBucket};
use bytes::Bytes;
use futures::TryStreamExt as _;
use object_store::{ObjectStore as _, ObjectStoreExt as _, Result, path::Path};
use tokio::time::Instant;

/// How a server applies a quota.
#[derive(Clone, Copy, Debug)]
pub(super) enum Counting {
    /// It refuses a write that does not fit, and takes smaller ones.
    Exact,
    /// It counts its bytes this often, and refuses all writes while the count is too high.
    Every(Duration),
    /// It refuses each write above the limit whatever is deleted, like a bucket that old versions
    /// nearly fill.
    EachWrite,
}

#[derive(Debug)]
pub(super) struct Quota {
    server: Arc<TestBucket>,
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    limit: Option<(u64, Counting)>,
    counted: Option<(Instant, u64)>,
    /// The packs that nodes have deleted, or tried to, since the first quota.
    deleted: Option<Vec<(Path, Bytes)>>,
}

impl Quota {
    pub(super) fn new(server: &Arc<TestBucket>) -> Arc<Self> {
        Arc::new(Self { server: Arc::clone(server), state: Mutex::default() })
    }

    pub(super) fn set(&self, bytes: u64, counting: Counting) {
        let mut state = lock(&self.state);
        state.limit = Some((bytes, counting));
        state.counted = None;
        state.deleted.get_or_insert_default();
    }

    pub(super) fn lift(&self) {
        lock(&self.state).limit = None;
    }

    pub(super) fn take_deleted_packs(&self) -> Vec<(Path, Bytes)> {
        lock(&self.state).deleted.as_mut().map(std::mem::take).unwrap_or_default()
    }

    async fn before_delete(&self, key: &Path) {
        if lock(&self.state).deleted.is_some()
            && key.as_ref().contains("v2/packs")
            && let Ok(pack) = self.server.get(key).await
        {
            let pack = pack.bytes().await.unwrap();
            lock(&self.state).deleted.get_or_insert_default().push((key.clone(), pack));
        }
    }

    async fn before_put(&self, size_bytes: u64) -> Result<()> {
        let Some((limit_bytes, counting)) = lock(&self.state).limit else { return Ok(()) };
        let sum =
            self.server.list(None).try_fold(0, |sum, it| std::future::ready(Ok(sum + it.size)));
        let stored_bytes = sum.await?;
        let fits = match counting {
            Counting::Exact => stored_bytes + size_bytes <= limit_bytes,
            Counting::EachWrite => size_bytes <= limit_bytes,
            Counting::Every(period) => {
                let counted = &mut lock(&self.state).counted;
                counted.take_if(|(at, _)| at.elapsed() >= period);
                counted.get_or_insert((Instant::now(), stored_bytes)).1 < limit_bytes
            }
        };
        if fits { Ok(()) } else { Err(self.server.refusal(400, "QuotaExceeded")) }
    }
}

#[dyn_async]
impl Script for Quota {
    async fn before(&self, request: &mut Request) -> Result<()> {
        match request.op {
            Op::Put => self.before_put(request.body_bytes).await?,
            Op::Delete => self.before_delete(&request.key).await,
            _ => {}
        }
        Ok(())
    }
}
