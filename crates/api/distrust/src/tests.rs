//! Tests of which results a node withholds, alone and with other nodes on a simulated bucket.

use std::{
    sync::Arc,
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use bbb_access::{AccessRules, Audit, Identities};
use bbb_bucket::{Bucket, BucketSettings, ObjectClients};
use bbb_grpc::execution::{CacheStateSource as _, ReuseBans};
use bbb_lifecycle::TaskGroup;
use bbb_rows::RecheckRow;
use bbb_store::{Provenance, Reused, TrustCutoff as _};
use bbb_telemetry::Client;
use bbb_test_bucket::TestBucket;
use object_store::{ObjectStoreExt as _, memory::InMemory};
use tempfile::TempDir;
use tokio::time::sleep;

use super::*;
use crate::refresh::MAX_STALENESS;

const CUTOFF_KEY: &str = "v1/meta/distrust-results-before";

/// The stores and the flags with which nodes start.
struct Rig {
    bucket: Option<Arc<Bucket>>,
    cache_dir: TempDir,
    writers: Arc<InMemory>,
    bans: Arc<InMemory>,
    flag_cutoff: Option<SystemTime>,
    serves_reused: bool,
    exec_root: Option<ExecRootChoice>,
    tasks: TaskGroup,
}

impl Rig {
    fn on_disk() -> Self {
        Self {
            bucket: None,
            cache_dir: TempDir::new().unwrap(),
            writers: Arc::default(),
            bans: Arc::default(),
            flag_cutoff: None,
            serves_reused: true,
            exec_root: None,
            tasks: TaskGroup::new("test"),
        }
    }

    async fn on_bucket() -> (Self, Arc<TestBucket>) {
        let (rig, server) = (Self::on_disk(), TestBucket::simulated(SystemTime::now()));
        let settings = BucketSettings::new("s3://builds".parse().unwrap());
        let bucket = Bucket::open_over(ObjectClients::basic(server.clone()), settings, &rig.tasks);
        (Self { bucket: Some(bucket.await.unwrap()), ..rig }, server)
    }

    async fn try_start(&self) -> anyhow::Result<Arc<Distrust>> {
        let (bucket, cache_dir) = (self.bucket.as_ref(), self.cache_dir.path());
        let (rules, store) = (AccessRules::open(), self.writers.clone());
        let identities =
            Identities::start(rules, store, None, Audit::default(), &self.tasks).await?;
        Distrust::start(
            self.flag_cutoff,
            self.serves_reused,
            CutoffStore::new(bucket, cache_dir),
            identities.writers(),
            ShortcutBans::start(self.bans.clone(), None, &self.tasks),
            WorkerSetup {
                exec_root: CacheExecRoot::open(bucket, cache_dir, self.exec_root).await?,
                inventory: bbb_inventory::Follower::open(Arc::new(InMemory::new())).await?,
            },
            &self.tasks,
        )
        .await
    }

    async fn start(&self) -> Arc<Distrust> {
        self.try_start().await.unwrap()
    }
}

fn at(seconds: u64) -> SystemTime {
    UNIX_EPOCH + Duration::from_secs(seconds)
}

fn executed() -> Provenance {
    Provenance { node: "worker".into(), ..Provenance::default() }
}

fn by_tool(tool: &str, scope: &str) -> Provenance {
    Provenance { persistent_tool: tool.into(), scope: scope.into(), ..executed() }
}

fn reused(command: &str, scope: &str) -> Provenance {
    let reused = Reused { original: None, command: command.into(), scope: scope.into() };
    Provenance { reused: Some(reused), ..executed() }
}

#[tokio::test]
async fn a_cutoff_only_rises_outlasts_a_restart_and_is_cleared_down_to_the_flag() {
    let rig = Rig { flag_cutoff: Some(at(10)), ..Rig::on_disk() };
    let node = rig.start().await;
    for (raised, in_force) in [(5, 10), (30, 30), (20, 30)] {
        node.raise_cutoff(at(raised), &Client::default()).await.unwrap();
        assert_eq!(node.current().await, at(in_force));
    }
    let node = rig.start().await;
    assert_eq!(node.describe(), "Results written before 1970-01-01T00:00:30Z are cache misses.");
    node.clear_cutoff(&Client::default()).await.unwrap();
    assert!(node.describe().ends_with(":10Z are cache misses (--distrust_results_before)."));
    let without_flag = Rig { flag_cutoff: None, ..rig };
    assert_eq!(without_flag.start().await.describe(), "All results are trusted.");
}

#[tokio::test(start_paused = true)]
async fn another_node_follows_the_cutoff_and_keeps_it_when_it_becomes_unreadable() {
    let (rig, server) = Rig::on_bucket().await;
    let (one, other) = (rig.start().await, rig.start().await);
    one.raise_cutoff(at(10), &Client::default()).await.unwrap();
    sleep(MAX_STALENESS).await;
    assert_eq!(other.current().await, at(10));
    one.raise_cutoff(at(20), &Client::default()).await.unwrap();
    assert!(other.catch_up().await);
    server.put(&CUTOFF_KEY.into(), "soon".into()).await.unwrap();
    assert!(!other.catch_up().await);
    assert_eq!(other.current().await, at(20));
}

#[tokio::test]
async fn a_node_does_not_start_without_knowing_the_cutoff() {
    let rig = Rig::on_disk();
    let file = rig.cache_dir.path().join("distrust-results-before");
    std::fs::create_dir(&file).unwrap();
    let error = rig.try_start().await.unwrap_err();
    assert_eq!(error.to_string(), format!("cannot read {}", file.display()));
}

#[tokio::test(start_paused = true)]
async fn a_disk_restores_a_cutoff_that_was_deleted_from_the_bucket() {
    let (rig, server) = Rig::on_bucket().await;
    let node = rig.start().await;
    assert_eq!(node.restore_if_deleted().await, None);
    node.raise_cutoff(at(10), &Client::default()).await.unwrap();
    assert_eq!(node.restore_if_deleted().await, None);
    server.delete(&CUTOFF_KEY.into()).await.unwrap();
    assert!(rig.start().await.restore_if_deleted().await.unwrap().contains(":10Z was deleted"));
    let new_disk = Rig { cache_dir: TempDir::new().unwrap(), ..rig };
    assert_eq!(new_disk.start().await.current().await, at(10));
}

#[tokio::test]
async fn a_distrusted_writer_has_its_own_cutoff_and_the_latest_cutoff_is_the_trust_epoch() {
    let rig = Rig::on_disk();
    let entry = r#"{"distrust":{"kind":"node","name":"worker","before_ns":7000000000}}"#;
    rig.writers.put(&"distrust-0-0.json".into(), entry.into()).await.unwrap();
    let node = rig.start().await;
    assert_eq!([executed(), Provenance::default()].map(|it| node.for_writer(&it)), [at(7), at(0)]);
    assert!(node.describe().contains(r#"the node "worker" wrote before 1970-01-01T00:00:07Z"#));
    assert_eq!(node.cache_state().await.trust_epoch, 7_000_000_000);
    node.raise_cutoff(at(8), &Client::default()).await.unwrap();
    assert_eq!(node.cache_state().await.trust_epoch, 8_000_000_000);
}

#[tokio::test(start_paused = true)]
async fn a_ban_withdraws_the_results_of_one_shortcut_on_all_nodes() {
    let rig = Rig::on_disk();
    let (one, other) = (rig.start().await, rig.start().await);
    assert_eq!(other.withdrawal(&by_tool("javac", "")).await, None);
    for wrong in [by_tool("javac", ""), reused("reuse_cc", "pr/1")] {
        let row = RecheckRow { action: "a/1".into(), ..RecheckRow::default() };
        one.shortcut_bans.ban_shortcut_of(&wrong, &row);
    }
    sleep(MAX_STALENESS).await;
    for (writer, is_withdrawn) in [
        (by_tool("javac", "pr/1"), true),
        (by_tool("scalac", ""), false),
        (reused("reuse_cc", "pr/1"), true),
        (reused("reuse_cc", ""), false),
        (executed(), false),
    ] {
        assert_eq!(other.withdrawal(&writer).await.is_some(), is_withdrawn, "{writer:?}");
    }
    let bans: &dyn ReuseBans = &*other.shortcut_bans;
    assert!(bans.is_banned("reuse_cc", "pr/1").await && !bans.is_banned("reuse_cc", "").await);
    assert_eq!(
        other.shortcut_bans.describe(Shortcut::Reuse, Duration::from_hours(1)),
        ["the command reuse_cc differed in the action a/1 of one scope"]
    );
}

#[tokio::test(start_paused = true)]
async fn every_shortcut_is_banned_until_the_bans_are_known() {
    assert!(ShortcutBans::default().bans_persistent_worker("javac", "").await);
}

#[tokio::test]
async fn a_tombstone_is_a_miss_and_so_is_a_reused_result_where_reuse_is_off() {
    let rig = Rig { serves_reused: false, ..Rig::on_disk() };
    let node = rig.start().await;
    assert!(node.withdrawal(&reused("reuse_cc", "")).await.is_some());
    assert!(
        node.withdrawal(&Provenance { scope: "\tremoved".into(), ..Default::default() })
            .await
            .is_some()
    );
}

#[tokio::test(start_paused = true)]
async fn a_change_of_the_exec_root_withdraws_executed_results_and_is_final() {
    let mut rig = Rig { exec_root: Some(ExecRootChoice::Build), ..Rig::on_disk() };
    let node = rig.start().await;
    let at_unique_root = Provenance { has_unique_exec_root: true, ..executed() };
    node.restore_if_deleted().await;
    assert!(node.withdrawal(&at_unique_root).await.is_some());

    rig.exec_root = Some(ExecRootChoice::Unique);
    rig.start().await;
    node.restore_if_deleted().await;
    assert!(
        node.withdrawal(&executed()).await.is_some()
            && node.withdrawal(&at_unique_root).await.is_none()
    );
    assert_eq!(node.withdrawal(&Provenance { is_uploaded: true, ..executed() }).await, None);

    std::fs::remove_file(rig.cache_dir.path().join(EXEC_ROOT_SETTING_NAME)).unwrap();
    sleep(Duration::from_mins(1)).await;
    node.restore_if_deleted().await;
    rig.exec_root = Some(ExecRootChoice::Build);
    assert!(rig.try_start().await.unwrap_err().to_string().contains("for good"));
}
