//! The first step of a node's startup: opens the bucket and the disk, starts cluster membership,
//! and loads the access and distrust state. `instances` then stacks the CAS and action cache layers
//! of each REAPI instance.

use std::{net::SocketAddr, sync::Arc};

use anyhow::Context as _;
use bbb_access::{Audit, Identities};
use bbb_bucket::{Bucket, BucketSettings};
use bbb_build_events::Redaction;
use bbb_digest::InstanceName;
use bbb_disk::{Disk, DiskSettings, Synced};
use bbb_distrust::{
    CacheExecRoot, CutoffStore, Distrust, EXEC_ROOT_SETTING, ExecRootChoice, ShortcutBans,
    StoredSetting, WorkerSetup,
};
use bbb_flags::{BucketFlags, Settings, remember_default_cache_size};
use bbb_grpc::execution::ReuseMode;
use bbb_inventory::Follower;
use bbb_lifecycle::TaskGroup;
use bbb_node_rpc::PeerTier;
use bbb_store::{
    BackingStores, Complete, Instances, Stores, TreeCache, Trees, TrustCutoff, Trusted,
};
use bbb_tiers::{Tiers, TiersSettings, Upstream, WriteBackQueue, WriteBackSettings};
use bbb_tracker::Tracker;

use crate::node::{
    fingerprint_key,
    folders::{ACCESS_FOLDER, inventory_folder, shared_folder},
    insight::Insight,
    membership::Membership,
    memory::MemorySplit,
    task_groups::TaskGroups,
};

/// The open stores of a node.
pub(super) struct NodeStores {
    pub(super) memory: MemorySplit,
    pub(super) bucket: Option<Arc<Bucket>>,
    pub(super) membership: Option<Membership>,
    pub(super) disk: Arc<Disk>,
    pub(super) insight: Insight,
    pub(super) redaction: Arc<Redaction>,
    /// The disk in front of the bucket. `None` without a bucket.
    pub(super) tiers: Option<Arc<Tiers>>,
    pub(super) distrust: Arc<Distrust>,
    pub(super) audit: Audit,
    pub(super) identities: Arc<Identities>,
}

impl NodeStores {
    /// Opens everything in front of `bucket`. `bound` is the address of the node's port.
    pub(super) async fn open(
        settings: &Settings,
        bound: SocketAddr,
        bucket: Option<Arc<Bucket>>,
        memory: MemorySplit,
        groups: &TaskGroups,
    ) -> anyhow::Result<Self> {
        let membership = join_cluster(settings, bound, bucket.as_ref(), memory, groups).await?;
        let is_new_folder = bucket.is_none() && !Disk::exists(&settings.cache_dir);
        let disk = open_disk(settings, memory, &groups.disk).await?;
        // A new cache defaults to the unique exec root path. An existing one keeps its path, on
        // which its results depend.
        let exec_root = CacheExecRoot::open(
            bucket.as_ref(),
            &settings.cache_dir,
            settings.actions.exec_root.or(is_new_folder.then_some(ExecRootChoice::Unique)),
        )
        .await?;
        let insight = Insight::start(
            settings,
            bucket.as_ref(),
            &disk,
            memory.insight_bytes,
            &groups.insight,
        )?;
        let redaction = redaction(settings, bucket.as_ref(), &groups.bucket).await;
        let tiers = match &bucket {
            Some(bucket) => {
                bucket.cache_index_in(disk.records(&InstanceName::default()));
                let tier = membership.as_ref().map(|membership| Arc::clone(membership.tier()));
                let bucket = Arc::clone(bucket);
                Some(tiers(&disk, bucket, tier, settings, memory, &groups.tiers).await?)
            }
            None => None,
        };
        let audit =
            Audit::new(&settings.node_name, insight.recorder.clone(), insight.row_writer.clone());
        let identities = crate::operator::identities::start(
            settings,
            bucket.as_ref(),
            &disk,
            audit.clone(),
            &groups.bucket,
        )
        .await?;
        remove_leftovers(&disk, &groups.bucket);
        let distrust = start_distrust(
            settings,
            bucket.as_ref(),
            &disk,
            &identities,
            exec_root,
            &groups.bucket,
        )
        .await?;
        Ok(Self {
            memory,
            bucket,
            membership,
            disk,
            insight,
            redaction,
            tiers,
            distrust,
            audit,
            identities,
        })
    }
}

/// Starts to remove what interrupted writes have left in the folders of records on the disk.
fn remove_leftovers(disk: &Disk, group: &TaskGroup) {
    let folders = [
        ACCESS_FOLDER,
        crate::node::estimates::FOLDER,
        crate::node::spares::FOLDER,
        bbb_inventory::FOLDER,
        ShortcutBans::FOLDER,
    ];
    bbb_bucket::remove_leftovers(disk.dir(), &folders, group);
}

/// Reads the records that decide which stored results are served.
async fn start_distrust(
    settings: &Settings,
    bucket: Option<&Arc<Bucket>>,
    disk: &Disk,
    identities: &Identities,
    exec_root: CacheExecRoot,
    tasks: &TaskGroup,
) -> anyhow::Result<Arc<Distrust>> {
    let cutoff_store = CutoffStore::new(bucket, &settings.cache_dir);
    let (bans, copies) = shared_folder(bucket, disk, ShortcutBans::FOLDER)
        .context("cannot use the folder for cold tools (--cache_dir)")?;
    let shortcut_bans = ShortcutBans::start(bans, copies, tasks);
    let inventory = Follower::open(inventory_folder(bucket, disk)?).await;
    let inventory = inventory.context("cannot read the inventory of the workers' tools")?;
    Distrust::start(
        settings.distrust_results_before,
        settings.actions.reuse == Some(ReuseMode::On),
        cutoff_store,
        identities.writers(),
        shortcut_bans,
        WorkerSetup { exec_root, inventory },
        tasks,
    )
    .await
}

/// Starts cluster membership, if configured. Discovery starts later.
async fn join_cluster(
    settings: &Settings,
    bound: SocketAddr,
    bucket: Option<&Arc<Bucket>>,
    memory: MemorySplit,
    groups: &TaskGroups,
) -> anyhow::Result<Option<Membership>> {
    let (Some(flags), Some(bucket)) = (&settings.cluster, bucket) else { return Ok(None) };
    let groups = (&groups.gossip, &groups.peers);
    let hints_bytes = memory.hints_bytes;
    Membership::start(flags, settings, bound, bucket, hints_bytes, groups).await.map(Some)
}

/// Connects to the bucket and checks access.
pub(super) async fn open_bucket(
    flags: &BucketFlags,
    settings: &Settings,
    memory: MemorySplit,
    tasks: &TaskGroup,
) -> anyhow::Result<Arc<Bucket>> {
    let defaults = flags.settings();
    let bucket = BucketSettings {
        deadline: bbb_flags::test_timers::TIMEOUTS.shorten(defaults.deadline),
        buffer_bytes: memory.bucket_bytes,
        index_bytes: memory.index_bytes,
        records_bytes: memory.results_bytes - memory.chunk_origins_bytes(),
        initial_setting: (settings.actions.exec_root != Some(ExecRootChoice::Build))
            .then_some(EXEC_ROOT_SETTING),
        ..defaults
    };
    Ok(Bucket::open(bucket, tasks).await?)
}

/// Puts the local cache in front of the bucket. In a cluster, a blob that another node owns is read
/// through that node.
async fn tiers(
    disk: &Arc<Disk>,
    bucket: Arc<Bucket>,
    peers: Option<Arc<PeerTier>>,
    settings: &Settings,
    memory: MemorySplit,
    tasks: &TaskGroup,
) -> anyhow::Result<Arc<Tiers>> {
    let write_back = settings.bucket.as_ref().is_some_and(|flags| flags.write_back);
    let tiers = TiersSettings {
        buffer_bytes: memory.fetches_bytes,
        peer_buffer_bytes: memory.peer_fetches_bytes(),
        first_reads_bytes: memory.first_reads_bytes(),
        chunk_origins_bytes: memory.chunk_origins_bytes(),
    };
    let upstream = match peers.clone() {
        Some(peers) => Upstream::Cluster(peers),
        None => Upstream::Bucket(bucket),
    };
    let write_back = if write_back {
        WriteBackSettings {
            drain: settings.drain_timeout,
            syncs_replicas: must_sync(settings),
            ..WriteBackSettings::default()
        }
    } else {
        // Only uploads what an earlier process with `--write_back` has left pending.
        WriteBackSettings::leftovers()
    };
    let queue = async { WriteBackQueue::open(write_back, disk.write_back_queue().await?).await };
    let queue = queue.await.context("cannot resume pending write-backs (--cache_dir)")?;
    let tiers = Tiers::start(&tiers, Arc::clone(disk) as _, upstream, queue, tasks);
    if let Some((peers, pending)) = peers.zip(tiers.pending_entries()) {
        peers.share_pending(pending, tasks);
    }
    Ok(Arc::new(tiers))
}

/// Opens the disk tier.
pub(super) async fn open_disk(
    settings: &Settings,
    memory: MemorySplit,
    tasks: &TaskGroup,
) -> anyhow::Result<Arc<Disk>> {
    let disk_settings = DiskSettings {
        memory_bytes: memory.disk_store_bytes(),
        ..DiskSettings::new(&settings.cache_dir, settings.cache_size_bytes)
    };
    let tasks = tasks.clone();
    // Opening blocks on disk I/O, but does not wait for the index to load.
    let disk = bbb_sync::spawn_blocking(move || Disk::open(disk_settings, &tasks)).await?;
    let disk = disk.context("cannot open the store (--cache_dir)")?;
    remember_default_cache_size(&settings.cache_dir).context(
        "cannot write to the store's folder (--cache_dir); check its permissions and free space",
    )?;
    Ok(disk)
}

/// Whether `--sync_writes` applies: the disk acknowledges writes, not a bucket.
fn must_sync(settings: &Settings) -> bool {
    settings.sync_writes && settings.bucket.as_ref().is_none_or(|flags| flags.write_back)
}

/// The stores of each instance. A result is served only if it is trusted and all its blobs exist.
pub(super) fn instances(
    settings: &Settings,
    stores: &NodeStores,
    tracker: Tracker,
) -> Arc<Instances> {
    let tiers = stores.tiers.clone();
    let disk = Arc::clone(&stores.disk);
    let bucket = stores.bucket.clone();
    let peers = stores.membership.as_ref().map(|membership| Arc::clone(membership.tier()));
    let has_queue = tiers.as_ref().is_some_and(|tiers| tiers.pending_entries().is_some());
    let readers = stores.membership.as_ref().filter(|_| has_queue).map(Membership::reading_peers);
    let synced = must_sync(settings).then(|| Arc::clone(&stores.disk));
    let distrust = Arc::clone(&stores.distrust) as Arc<dyn TrustCutoff>;
    let cache = Arc::new(TreeCache::new(stores.memory.trees_bytes));
    Arc::new(Instances::new(move |name| {
        let (mut cas, mut results) = match &tiers {
            Some(tiers) => (tiers.cas(name), tiers.action_cache(name)),
            None => (disk.cas(name), disk.action_cache(name)),
        };
        let mut index = bucket.clone().and_then(BackingStores::index);
        if let Some(peers) = &peers {
            results = peers.with_pending_results(name, results);
            index = index.map(|index| peers.with_pending_index(index));
        }
        if let Some((readers, bucket)) = readers.clone().zip(bucket.clone()) {
            results = readers.comparing(bucket, name.clone(), results);
        }
        if let Some(disk) = &synced {
            cas = Arc::new(Synced::new(cas, disk, name));
            results = Arc::new(Synced::new(results, disk, name));
        }
        let trees = Trees::new(name.clone(), Arc::clone(&cas), Arc::clone(&cache));
        let trees = Arc::new(trees.with_index(index));
        let results = Arc::new(Trusted::new(results, Arc::clone(&distrust)).on_changed_tool({
            let tracker = tracker.clone();
            let name = name.clone();
            move |action, tool| tracker.found_changed_tool(name.clone(), action, tool)
        }));
        let records = bucket.as_ref().map_or_else(|| disk.records(name), |it| it.records(name));
        let tracker = tracker.clone();
        let name = name.clone();
        let complete = Complete::new(results, Arc::clone(&cas), Arc::clone(&trees))
            .on_incomplete(move |action| tracker.found_incomplete(name.clone(), action));
        Stores { cas, action_cache: Arc::new(complete), records, trees }
    }))
}

/// The stores of `instances`, with results that go straight to the bucket. `None` without a bucket,
/// or if the write-back queue is in use.
pub(super) fn direct_results(
    stores: &NodeStores,
    instances: &Arc<Instances>,
) -> Option<Arc<Instances>> {
    let has_queue = stores.tiers.as_ref()?.pending_entries().is_some();
    let bucket = stores.bucket.clone().filter(|_| !has_queue)?;
    let distrust = Arc::clone(&stores.distrust) as Arc<dyn TrustCutoff>;
    let instances = Arc::clone(instances);
    Some(Arc::new(Instances::new(move |name| {
        let action_cache = Arc::new(Trusted::new(bucket.action_cache(name), Arc::clone(&distrust)));
        Stores { action_cache, ..instances.get(name) }
    })))
}

/// The redaction rules that the flags add to the built-in ones, and the key of fingerprints.
async fn redaction(
    settings: &Settings,
    bucket: Option<&Arc<Bucket>>,
    tasks: &TaskGroup,
) -> Arc<Redaction> {
    let setting = StoredSetting::new(fingerprint_key::SETTING, bucket, &settings.cache_dir);
    Arc::new(Redaction {
        patterns: settings.events.redact.clone(),
        keep_env: settings.events.keep_env.clone(),
        secrets: settings.access.headers().map(|header| header.value.clone()).collect(),
        fingerprint_key: fingerprint_key::start(setting, tasks).await,
    })
}
