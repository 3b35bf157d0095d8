//! Tests of single sweeps. Each step has a node of its own, so hours pass at no cost between them.
//! `bbb-bucket` tests nodes that keep running.

use std::{
    assert_matches,
    ops::Range,
    time::{Duration, SystemTime},
};

use bbb_bucket_client::{BucketSettings, ObjectClients, budget::BufferBudget, store::BucketClient};
use bbb_bucket_layout::{
    expiry_policies::ExpiryPolicies, format::Format, keys::ObjectKeys, policy::ExpiryPolicy,
};
use bbb_digest::{Digest, Function, InstanceName};
use bbb_lifecycle::TaskGroup;
use bbb_store::checked::Hashing;
use bbb_test_bucket::TestBucket;
use futures::{TryStreamExt as _, future::try_join_all};
use object_store::{ObjectMeta, ObjectStore as _, ObjectStoreExt as _, path::Path};
use tokio::time::sleep;

use super::*;
use crate::{Packs, manifest::PageId, names::ObjectNames};

const HOUR: Duration = Duration::from_hours(1);

struct Rig {
    server: Arc<TestBucket>,
    /// The nodes' connection to the server.
    link: Arc<TestBucket>,
    store: Arc<BucketClient>,
    settings: BucketSettings,
    policy: ExpiryPolicy,
}

impl Rig {
    /// An empty bucket, in which a blob may be deleted 13 hours after its last use.
    async fn new(limit_bytes: Option<u64>) -> Self {
        let server = TestBucket::simulated(SystemTime::now());
        let settings =
            BucketSettings { limit_bytes, ..BucketSettings::new("s3://builds".parse().unwrap()) };
        let link = server.connect(1);
        let store =
            Arc::new(BucketClient::new(ObjectClients::basic(link.clone()), settings.deadline));
        Packs::create(&store, &settings).await.unwrap();
        Self { server, link, store, settings, policy: ExpiryPolicy::clamped(8 * HOUR) }
    }

    async fn on_node<T>(&self, work: impl AsyncFnOnce(&Packs) -> T) -> T {
        let Self { store, settings, policy, .. } = self;
        let policies =
            Arc::new(ExpiryPolicies::new(store, &ObjectKeys::new(&Path::default()), *policy));
        policies.register().await.unwrap();
        let budget = Arc::new(BufferBudget::new(settings.buffer_bytes, settings.deadline));
        let group = TaskGroup::new("node");
        let packs = Packs::new(store, settings, &policies, &budget, &group);
        // With this format, the node starts no sweep by itself.
        packs.start(Format::Upgrading);
        packs.ready().await.unwrap();
        let outcome = Box::pin(work(&packs)).await;
        group.shut_down(HOUR).await;
        outcome
    }

    /// Writes one pack.
    async fn put(&self, blobs: Range<u8>) {
        let instance = &InstanceName::default();
        self.on_node(async |packs| {
            let cas = packs.blobs(instance);
            let put =
                |(digest, bytes): (_, Vec<u8>)| cas.put(digest, bytes.into(), Hashing::Needed);
            try_join_all(blobs.map(blob).map(put)).await.unwrap();
        })
        .await;
    }

    /// Counts as a use of the others.
    async fn missing(&self, blobs: Range<u8>) -> usize {
        let digests: Vec<_> = blobs.map(|number| blob(number).0).collect();
        let find = async |packs: &Packs| {
            packs.blobs(&InstanceName::default()).find_missing(&digests).await
        };
        self.on_node(find).await.unwrap().len()
    }

    async fn sweep_after(&self, wait: Duration) -> Manifest {
        sleep(wait).await;
        self.on_node(async |packs| {
            sweep(&packs.items).await.unwrap();
            packs.items.index.force_sync().await.unwrap();
            Manifest::clone(&packs.items.index.local().manifest)
        })
        .await
    }

    /// Leaves the progress of a sweep that has scanned the index.
    async fn interrupt_a_sweep(&self) -> UsageScan {
        self.on_node(async |packs| {
            let ItemStore { context, index, .. } = &*packs.items;
            let mut sweep = Sweep::begin(index).await.unwrap();
            sweep.usage.finish(index).await.unwrap();
            let (mut saved, _) =
                SavedProgress::load::<Sweep>(context, MaintenanceJob::Sweep).await.unwrap();
            saved.save(&sweep).await;
            sweep.usage
        })
        .await
    }

    async fn list(&self, folder: &str) -> Vec<ObjectMeta> {
        self.server.list(Some(&folder.into())).try_collect().await.unwrap()
    }

    async fn notice_count(&self) -> usize {
        let state = self.list("v2/state").await;
        state.iter().filter(|it| it.location.as_ref().contains("retired")).count()
    }

    async fn pack_bytes(&self) -> u64 {
        self.list("v2/packs").await.iter().map(|pack| pack.size).sum()
    }

    /// Counts copies too.
    async fn stored_blobs(&self) -> u64 {
        self.pack_bytes().await / BLOB_BYTES
    }
}

const BLOB_BYTES: u64 = 10_000;

/// A blob that does not compress.
fn blob(number: u8) -> (Digest, Vec<u8>) {
    let mut bytes = vec![0; BLOB_BYTES as usize];
    blake3::Hasher::new().update(&[number]).finalize_xof().fill(&mut bytes);
    (Digest::of(Function::Blake3, &bytes), bytes)
}

#[tokio::test(start_paused = true)]
async fn expired_packs_go_and_the_index_is_compacted_for_many_of_them_or_for_space() {
    for (expired, limit_bytes, is_compacted) in [
        (2, None, false),
        (3, None, true),
        (2, Some(100 * BLOB_BYTES), false),
        (2, Some(BLOB_BYTES), true),
        (0, Some(BLOB_BYTES), false),
    ] {
        let mut rig = Rig::new(limit_bytes).await;
        rig.put(0..expired).await;
        sleep(13 * HOUR).await;
        rig.put(expired..8).await;
        let manifest = rig.sweep_after(HOUR).await;
        assert_eq!(rig.stored_blobs().await, u64::from(8 - expired));
        assert_eq!(manifest.stored_bytes, Some(rig.pack_bytes().await));
        assert_eq!(manifest.compacted_at != 0, is_compacted, "{expired} {limit_bytes:?}");
        // Even for a node that would keep them, the entries of a retired pack are gone.
        rig.policy = ExpiryPolicy::KEEP_ALL;
        assert_eq!(rig.missing(0..8).await, usize::from(expired));
    }
}

#[tokio::test(start_paused = true)]
async fn a_repacked_pack_stays_until_the_next_sweep_unless_space_is_short() {
    for (limit_bytes, stored_meanwhile) in [(None, 5), (Some(4 * BLOB_BYTES), 1)] {
        let rig = Rig::new(limit_bytes).await;
        rig.put(0..4).await;
        sleep(10 * HOUR).await;
        assert_eq!(rig.missing(0..1).await, 0);
        let first = rig.sweep_after(4 * HOUR).await;
        assert_eq!(rig.stored_blobs().await, stored_meanwhile);
        assert!(first.stored_bytes <= Some(rig.pack_bytes().await));
        assert!(rig.sweep_after(HOUR).await.swept_at > first.swept_at);
        assert_eq!((rig.stored_blobs().await, rig.missing(0..1).await), (1, 0));
    }
}

#[tokio::test(start_paused = true)]
async fn an_eviction_spares_the_last_minutes_keeps_its_time_and_ends_with_a_larger_limit() {
    for (later_limit_bytes, kept) in [(1, 0), (100 * BLOB_BYTES, 2)] {
        let mut rig = Rig::new(Some(1)).await;
        rig.put(0..2).await;
        assert_eq!(rig.sweep_after(Duration::from_mins(3)).await.evicted_at, 0);
        let evicted_at = rig.sweep_after(HOUR).await.evicted_at;
        assert_eq!(rig.sweep_after(HOUR).await.evicted_at, evicted_at);
        rig.settings.limit_bytes = Some(later_limit_bytes);
        rig.sweep_after(3 * HOUR).await;
        assert_eq!(rig.stored_blobs().await, kept);
    }
}

#[tokio::test(start_paused = true)]
async fn an_interrupted_sweep_is_resumed_unless_a_node_now_keeps_more() {
    for (expire_after, kept) in [(8 * HOUR, 1), (80 * HOUR, 2)] {
        let mut rig = Rig::new(None).await;
        rig.put(0..1).await;
        sleep(14 * HOUR).await;
        rig.put(1..2).await;
        assert_eq!(rig.interrupt_a_sweep().await.expired, 1);
        rig.policy = ExpiryPolicy::clamped(expire_after);
        // A resumed sweep does not see that the second blob expires meanwhile.
        rig.sweep_after(14 * HOUR).await;
        assert_eq!(rig.stored_blobs().await, kept);
    }
}

#[tokio::test(start_paused = true)]
async fn a_scan_that_lacks_a_page_deletes_nothing_and_is_not_resumed() {
    let rig = Rig::new(None).await;
    rig.put(0..2).await;
    rig.sweep_after(HOUR).await;
    rig.server.delete(&rig.list("v2/index").await[0].location).await.unwrap();
    assert!(rig.on_node(async |packs| sweep(&packs.items).await).await.is_err());
    assert_eq!(rig.stored_blobs().await, 2);
    assert!(rig.server.head(&"v2/upkeep/sweep-progress".into()).await.is_err());
}

#[tokio::test(start_paused = true)]
async fn a_lost_pack_leaves_the_index_and_has_all_large_blobs_checked() {
    let rig = Rig::new(None).await;
    rig.put(0..2).await;
    rig.sweep_after(HOUR).await;
    rig.server.delete(&rig.list("v2/packs").await[0].location).await.unwrap();
    let manifest = rig.sweep_after(HOUR).await;
    assert_ne!(manifest.compacted_at, 0);
    let retired = rig.on_node(async |packs| packs.items.index.retired()).await;
    assert!(retired.verify_chunks_before > manifest.swept_at);
    assert_eq!(rig.missing(0..2).await, 2);
}

#[tokio::test(start_paused = true)]
async fn only_a_page_that_no_manifest_names_is_deleted_and_only_after_a_day() {
    let rig = Rig { policy: ExpiryPolicy::KEEP_ALL, ..Rig::new(None).await };
    rig.put(0..2).await;
    rig.sweep_after(HOUR).await;
    let pages = rig.list("v2/index").await;
    let orphan = ObjectNames::new(&Path::default()).page(PageId { run: 7, number: 0 });
    rig.server.put(&orphan, "".into()).await.unwrap();
    rig.sweep_after(23 * HOUR).await;
    rig.server.head(&orphan).await.unwrap();
    rig.sweep_after(2 * HOUR).await;
    assert_eq!(rig.list("v2/index").await, pages);
}

#[tokio::test(start_paused = true)]
async fn the_notice_of_a_sweep_replaces_earlier_ones() {
    let rig = Rig::new(None).await;
    for blobs in [0..1, 1..2] {
        rig.put(blobs).await;
        rig.sweep_after(14 * HOUR).await;
        assert_eq!(rig.notice_count().await, 1);
    }
}

#[tokio::test(start_paused = true)]
async fn a_node_that_keeps_everything_stops_a_sweep_just_before_its_deletes() {
    let rig = Rig::new(None).await;
    rig.put(0..2).await;
    sleep(14 * HOUR).await;
    rig.link.conditions().latency = Duration::from_millis(10);
    let register = async {
        bbb_testing::eventually(async || rig.notice_count().await > 0).await;
        rig.server.put(&"v1/meta/expiry/never".into(), "".into()).await.unwrap();
    };
    let swept = rig.on_node(async |packs| tokio::join!(sweep(&packs.items), register).0).await;
    assert_matches!(swept, Err(Failure::Conflict));
    assert_eq!(rig.stored_blobs().await, 2);
}
