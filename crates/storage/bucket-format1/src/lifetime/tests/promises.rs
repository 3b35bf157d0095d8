//! Property test of the retention promise, in simulated time: random client calls on nodes with
//! existence caches, concurrent collectors and a slow bucket.
//!
//! A node *promises* a blob by reporting it as present; the blob must then stay readable for half
//! of `--expire_after`. E stands for that flag. The collector announces the keys that it will
//! delete, and deletes them only within fixed time *windows*.

use std::{
    collections::HashMap,
    sync::{Arc, Mutex},
    time::{Duration, SystemTime},
};

use bbb_bucket_layout::{keys::ObjectKind, policy::Stage};
use bbb_dyn_async::dyn_async;
use bbb_lifecycle::TaskGroup;
use bbb_sync::lock;
use bbb_test_bucket::{Op, Quirks, Request, Script, TestBucket};
use futures::FutureExt as _;
use object_store::{Error, ObjectMeta, ObjectStoreExt as _, PutMode, path::Path};
use proptest::prelude::*;
use tokio::{
    runtime,
    time::{self, Instant},
};

use super::{
    super::{Lifetime, ReadVerdict},
    GRACE, key, simulated, start,
};
use crate::lifetime::window::DeletionWindow;

/// Few keys, so that they are reused. All are in the collector's first group, so that they are
/// deleted together.
const KEYS: [u64; 3] = [11, 35, 43];

const MAX_LATENCY_MS: u64 = 900;
const NODES: usize = 2;

const MAX_WAIT: Duration = Duration::from_secs(100);

/// A client operation and the pause before it.
#[derive(Clone, Debug)]
struct Step {
    pause: Pause,
    node: usize,
    number: u64,
    does: Does,
}

#[derive(Clone, Copy, Debug)]
enum Pause {
    Ms(u64),
    /// Until about the next window.
    DeletionWindow {
        early_ms: u64,
    },
    /// Until every object is deletable and `windows` more windows have opened.
    Rush {
        windows: u32,
        late_ms: u64,
    },
    /// A percentage of E.
    ReadRange(u32),
}

#[derive(Clone, Copy, Debug)]
enum Does {
    /// Asks for a blob, and uploads it if it is not there.
    Build,
    /// Uploads it without asking.
    Upload,
    /// Reads it.
    Read,
    /// Asks for a result; if there is none, writes one.
    Result,
}

fn steps() -> impl Strategy<Value = Vec<Step>> {
    let pause = prop_oneof![
        6 => (0..400_u64).prop_map(Pause::Ms),
        2 => (0..40_000_u64).prop_map(|early_ms| Pause::DeletionWindow { early_ms }),
        2 => (0..13_u32, 0..2500_u64).prop_map(|(windows, late_ms)| Pause::Rush { windows, late_ms }),
        3 => (10..120_u32).prop_map(Pause::ReadRange),
    ];
    let does = prop_oneof![
        Just(Does::Build),
        Just(Does::Build),
        Just(Does::Upload),
        Just(Does::Read),
        Just(Does::Result)
    ];
    let step = (pause, 0..NODES, prop::sample::select(&KEYS[..]), does);
    let step = step.prop_map(|(pause, node, number, does)| Step { pause, node, number, does });
    prop::collection::vec(step, 1..80)
}

/// A slow server that knows the promises, and notes each delete that comes too early.
#[derive(Debug)]
struct Server {
    bucket: Arc<TestBucket>,
    /// Every node gets the lease.
    everybody_leads: bool,
    /// How long the server takes to delete a blob or result.
    delete_delay: Duration,
    random: Mutex<u64>,
    /// The end of each object's promise.
    promised: Mutex<HashMap<Path, SystemTime>>,
    broken: Mutex<Vec<String>>,
}

impl Server {
    fn expect_readable(&self, key: &Path, lasts: Duration) {
        lock(&self.promised).insert(key.clone(), self.bucket.now() + lasts);
    }

    fn is_promised(&self, key: &Path) -> bool {
        lock(&self.promised).get(key).is_some_and(|until| *until > self.bucket.now())
    }

    /// The time of one way. Most requests are fast, and few are slow.
    fn latency(&self) -> Duration {
        let mut random = lock(&self.random);
        *random ^= *random << 13;
        *random ^= *random >> 7;
        *random ^= *random << 17;
        let bound = if *random & 0xf0 == 0 { MAX_LATENCY_MS } else { MAX_LATENCY_MS / 20 };
        Duration::from_millis((*random >> 8) % (bound + 1))
    }
}

#[dyn_async]
impl Script for Server {
    async fn before(&self, Request { op, key, mode, .. }: &mut Request) -> Result<(), Error> {
        if *op == Op::Delete {
            time::sleep(Duration::from_millis(MAX_LATENCY_MS / 2)).await;
            if !key.as_ref().contains("/meta/") {
                time::sleep(self.delete_delay).await;
            }
            if self.is_promised(key) {
                lock(&self.broken).push(format!("{key} was deleted too early"));
            }
            return Ok(());
        }
        self.after(*op).await;
        if self.everybody_leads && key.as_ref().ends_with("meta/lease") {
            *mode = PutMode::Overwrite;
            if *op == Op::Get {
                return Err(Error::NotFound { path: key.to_string(), source: "hidden".into() });
            }
        }
        Ok(())
    }

    async fn after(&self, op: Op) {
        if !matches!(op, Op::Delete | Op::List) {
            time::sleep(self.latency()).await;
        }
    }
}

/// A model of the bucket tier, with an existence cache.
#[derive(Debug)]
struct Node {
    life: Arc<Lifetime>,
    store: Arc<TestBucket>,
    server: Arc<Server>,
    /// The existence cache: when each object was last known to exist.
    seen: Mutex<HashMap<Path, Instant>>,
}

impl Node {
    /// Whether an object is there and may be promised.
    async fn has(&self, kind: ObjectKind, key: &Path) -> bool {
        let is_known = || {
            let seen = self.seen.lock().unwrap().get(key).copied();
            seen.is_some_and(|seen| {
                seen.elapsed() < self.life.context.expiry_policies.in_force().existence_ttl()
            })
        };
        if is_known() {
            return true;
        }
        let looked_at = Instant::now();
        let is_alive_now = match self.store.head(key).await {
            Ok(meta) => self.life.ensure_alive(kind, &meta, MAX_WAIT).await.unwrap(),
            Err(Error::NotFound { .. }) => false,
            Err(error) => panic!("{error}"),
        };
        if is_alive_now {
            self.seen.lock().unwrap().insert(key.clone(), looked_at);
        }
        is_alive_now
    }

    async fn put(&self, kind: ObjectKind, key: &Path) {
        loop {
            let begun = Instant::now();
            let write = self.life.begin_write();
            self.store.put(key, "x".into()).await.unwrap();
            if self.life.end_write(kind, key, write).await.unwrap() {
                self.seen.lock().unwrap().insert(key.clone(), begun);
                return;
            }
        }
    }

    async fn does(&self, does: Does, number: u64) {
        let blob = key(ObjectKind::Blob, number);
        let result = key(ObjectKind::Result, number);
        let promise = self.life.context.expiry_policies.in_force().guaranteed_lifetime();
        match does {
            Does::Build if self.has(ObjectKind::Blob, &blob).await => {}
            Does::Build | Does::Upload => self.put(ObjectKind::Blob, &blob).await,
            Does::Read => return self.read(&blob).await,
            Does::Result => {
                // Every answer promises the blob. A result without its blob is a miss.
                if !(self.has(ObjectKind::Result, &result).await
                    && self.has(ObjectKind::Blob, &blob).await)
                {
                    self.put(ObjectKind::Blob, &blob).await;
                    self.put(ObjectKind::Result, &result).await;
                }
            }
        }
        self.server.expect_readable(&blob, promise);
    }

    /// Reads a blob, and caches its existence if allowed.
    async fn read(&self, key: &Path) {
        let looked_at = Instant::now();
        self.check(key, |meta| async move {
            match self.life.record_read(ObjectKind::Blob, &meta).await {
                ReadVerdict::Alive => {
                    self.seen.lock().unwrap().insert(key.clone(), looked_at);
                    true
                }
                ReadVerdict::Aging => true,
                ReadVerdict::Dead => false,
            }
        })
        .await;
    }

    /// Records a broken promise if a promised object cannot be read.
    async fn check<F: Future<Output = bool>>(
        &self,
        key: &Path,
        is_alive: impl FnOnce(ObjectMeta) -> F,
    ) {
        let is_promised = self.server.is_promised(key);
        let is_there = match self.store.head(key).await {
            Ok(meta) => is_alive(meta).await,
            Err(Error::NotFound { .. }) => false,
            Err(error) => panic!("{error}"),
        };
        if is_promised && !is_there && self.server.is_promised(key) {
            self.server.broken.lock().unwrap().push(format!("{key} cannot be read"));
        }
    }
}

/// Runs the steps and returns the descriptions of broken promises.
async fn run_steps(steps: Vec<Step>, expire_after: Duration, server: Arc<Server>) -> Vec<String> {
    let store = server.bucket.connect(/* seed */ 0);
    store.set_script(Arc::clone(&server));
    let tasks = TaskGroup::new("nodes");
    let mut nodes = Vec::new();
    for _ in 0..NODES {
        let life = start(&store, expire_after, &tasks).await;
        nodes.push(Arc::new(Node {
            life,
            store: Arc::clone(&store),
            server: Arc::clone(&server),
            seen: Mutex::default(),
        }));
    }
    // Checks the promises on both nodes continuously, without renewing anything.
    let checked_nodes = nodes.clone();
    let stop = tasks.stop();
    tasks.spawn("look", async move {
        while !stop.is_requested() {
            for (node, number) in
                checked_nodes.iter().flat_map(|node| KEYS.map(|number| (node, number)))
            {
                let is_alive = |meta| {
                    std::future::ready(
                        node.life.context.stage(ObjectKind::Blob, &meta) < Stage::Dead,
                    )
                };
                node.check(&key(ObjectKind::Blob, number), is_alive).await;
            }
            time::sleep(expire_after / 20).await;
        }
    });
    let clients = TaskGroup::new("clients");
    for step in steps {
        let pause = match step.pause {
            Pause::Ms(ms) => Duration::from_millis(ms),
            Pause::DeletionWindow { early_ms } => {
                let soon = store.now() + Duration::from_secs(60);
                let at =
                    DeletionWindow::ending_after(soon).closes() - Duration::from_millis(early_ms);
                at.duration_since(store.now()).unwrap()
            }
            Pause::Rush { windows, late_ms } => {
                let mut at = store.now()
                    + nodes[0].life.context.expiry_policies.in_force().deletable(ObjectKind::Blob);
                for _ in 0..=windows {
                    at = DeletionWindow::ending_after(at).latest_delete();
                }
                let window = DeletionWindow::ending_after(at);
                let late = Duration::from_millis(late_ms);
                (window.opens + late).duration_since(store.now()).unwrap()
            }
            Pause::ReadRange(part) => expire_after * part / 100,
        };
        time::sleep(pause).await;
        let node = Arc::clone(&nodes[step.node]);
        clients.spawn("step", async move { node.does(step.does, step.number).boxed().await });
    }
    assert_eq!(clients.shut_down(Duration::from_secs(600)).await, 0);
    assert!(!clients.stop().is_requested() || clients.failed().now_or_never().is_none());
    // Let the last promises run out.
    time::sleep(expire_after).await;
    let mut broken = Vec::new();
    assert_eq!(tasks.shut_down(GRACE + expire_after).await, 0);
    broken.append(&mut server.broken.lock().unwrap());
    broken
}

proptest! {
    #![proptest_config(ProptestConfig { cases: bbb_testing::short_or_long(6, 96), max_shrink_iters: 64, rng_seed: proptest::test_runner::RngSeed::Fixed(1), ..ProptestConfig::default() })]
    #[test]
    fn no_promise_is_broken(
        steps in steps(),
        minutes in prop_oneof![Just(1_u64), 2..60_u64, 60..600_u64],
        everybody_leads in any::<bool>(),
        ignores_conditions in any::<bool>(),
        delete_delay in (0..26_u64).prop_map(Duration::from_secs),
        seed in any::<u64>(),
    ) {
        let runtime = runtime::Builder::new_current_thread().enable_time().start_paused(true).build().unwrap();
        let broken = runtime.block_on(async {
            let server = Server {
                bucket: simulated(Quirks { ignores_conditions, ..Quirks::default() }),
                everybody_leads,
                delete_delay,
                random: Mutex::new(seed | 1),
                promised: Mutex::default(),
                broken: Mutex::default(),
            };
            run_steps(steps, Duration::from_secs(60 * minutes), Arc::new(server)).await
        });
        prop_assert!(broken.is_empty(), "{broken:#?}");
    }
}
