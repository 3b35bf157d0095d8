//! Runs the recorders, the keeper and a follower together, on a paused clock. Each machine is a
//! real folder, and a test says which of its files a command opens.

mod rig;
mod simulation;

use std::{collections::BTreeSet, time::Duration};

use bbb_sync::wall_clock;
use tokio::time::sleep;

use self::rig::{NOTICED_WITHIN, Rig};
use crate::{
    Report, Stamp, Tool, Verdict, Verdicts,
    inventory::{Inventory, MAX_TOOLSETS, OpenInventory},
    stored::Saved,
    verdicts::REPORTED_WITHIN_MS,
};

#[tokio::test(start_paused = true)]
async fn a_result_is_served_until_the_last_worker_with_its_tools_is_updated() {
    let mut rig = Rig::new(Duration::ZERO).await;
    let one = rig.start("one", "").await;
    let two = rig.start("two", "").await;
    let result = one.run(&["gcc"]).await.unwrap();
    // A toolset that ends before its first report never reaches the inventory.
    sleep(NOTICED_WITHIN).await;
    for worker in [&one, &two] {
        worker.install("unused", "new");
    }
    one.install("gcc", "new");
    sleep(NOTICED_WITHIN).await;
    let newer = one.run(&["gcc"]).await.unwrap();
    sleep(NOTICED_WITHIN).await;
    assert_eq!(
        [rig.verdict(result, ""), rig.verdict(newer, "")],
        [Verdict::Current, Verdict::Current]
    );
    two.install("gcc", "new");
    sleep(NOTICED_WITHIN).await;
    assert_eq!(
        [rig.verdict(result, ""), rig.verdict(newer, "")],
        [Rig::changed("gcc"), Verdict::Current]
    );
    two.install("gcc", "old");
    sleep(NOTICED_WITHIN).await;
    assert_eq!(rig.verdict(result, ""), Verdict::Current, "the update was taken back");
}

#[tokio::test(start_paused = true)]
async fn a_pool_at_zero_keeps_its_results_whatever_other_pools_have() {
    let mut rig = Rig::new(Duration::ZERO).await;
    let first = rig.start("first", "arm").await;
    rig.start("other", "").await.install("gcc", "new");
    let result = first.run(&["gcc"]).await.unwrap();
    sleep(NOTICED_WITHIN).await;
    rig.lose("first").await;
    rig.fail_over(Duration::ZERO).await;
    sleep(Duration::from_hours(2)).await;
    assert_eq!(rig.verdict(result, "arm"), Verdict::Current);
    let second = rig.start("second", "arm").await;
    sleep(NOTICED_WITHIN).await;
    assert_eq!(rig.verdict(result, "arm"), Verdict::Current);
    second.install("gcc", "new");
    sleep(NOTICED_WITHIN).await;
    assert_eq!(rig.verdict(result, "arm"), Rig::changed("gcc"));
}

#[tokio::test(start_paused = true)]
async fn an_update_during_a_command_marks_its_result_as_mixed() {
    let mut rig = Rig::new(Duration::ZERO).await;
    let worker = rig.start("one", "").await;
    worker.run(&["gcc"]).await.unwrap();
    for (opened, updated, has_stamp) in
        [("gcc", "unused", true), ("gcc", "gcc", false), ("perl", "perl", false)]
    {
        let command = worker.begin(&[opened]).await;
        worker.install(updated, "new");
        assert_eq!(command.finish().await != Stamp::MIXED, has_stamp, "{updated}");
    }
}

#[tokio::test(start_paused = true)]
async fn results_without_a_stamp_last_as_long_as_the_first_recorded_tools() {
    let mut rig = Rig::new(Duration::ZERO).await;
    let worker = rig.start("one", "").await;
    worker.run(&["gcc"]).await.unwrap();
    sleep(NOTICED_WITHIN).await;
    assert_eq!(rig.verdicts().of_unstamped("gone"), Verdict::Current);
    worker.install("gcc", "new");
    sleep(NOTICED_WITHIN).await;
    assert_eq!(rig.verdicts().of_unstamped("gone"), Rig::changed("gcc"));
}

#[tokio::test(start_paused = true)]
async fn a_difference_names_the_files_and_waits_two_days_for_an_update_despite_restarts() {
    let mut rig = Rig::new(Duration::ZERO).await;
    let one = rig.start("one", "").await;
    let two = rig.start("two", "").await;
    one.run(&["gcc", "perl"]).await.unwrap();
    sleep(NOTICED_WITHIN).await;
    two.install("gcc", "new");
    sleep(NOTICED_WITHIN).await;
    rig.restart("two").await;
    rig.fail_over(Duration::from_secs(1)).await;
    sleep(NOTICED_WITHIN).await;
    let running = BTreeSet::from(["one", "two"]);
    let after =
        |hours| rig.verdicts().difference(&running, wall_clock() + Duration::from_hours(hours));
    assert_eq!(after(47), None);
    assert_eq!(after(49), Some(format!("one and two differ in {}", Rig::name("gcc"))));
}

#[tokio::test(start_paused = true)]
async fn an_update_before_the_first_use_of_a_file_gets_its_two_days_too() {
    let mut rig = Rig::new(Duration::ZERO).await;
    let one = rig.start("one", "").await;
    rig.start("two", "").await.install("gcc", "new");
    one.run(&["gcc"]).await.unwrap();
    sleep(NOTICED_WITHIN).await;
    let running = BTreeSet::from(["one", "two"]);
    let after =
        |hours| rig.verdicts().difference(&running, wall_clock() + Duration::from_hours(hours));
    assert_eq!(after(47), None);
    assert!(after(49).is_some());
}

#[tokio::test(start_paused = true)]
async fn two_clusters_on_one_bucket_share_the_results_of_equal_tools() {
    let mut here = Rig::new(Duration::ZERO).await;
    let mut there = here.other_cluster_on_its_bucket().await;
    let foreign = there.start("there", "").await.run(&["gcc"]).await.unwrap();
    sleep(NOTICED_WITHIN).await;
    let worker = here.start("here", "").await;
    worker.run(&["perl"]).await.unwrap();
    sleep(NOTICED_WITHIN).await;
    assert_eq!(here.verdicts().of_result(foreign, "", /* written_ms */ 0), Verdict::Current);
    worker.install("gcc", "new");
    sleep(NOTICED_WITHIN).await;
    assert_eq!(
        [here.verdict(foreign, ""), there.verdict(foreign, "")],
        [Rig::changed("gcc"), Verdict::Current]
    );
}

fn report(toolset: u64, tools: &[&str]) -> Report {
    let tool = |name: &&str| Tool { name: (*name).into(), version: vec![1] };
    let used: Vec<_> = tools.iter().map(tool).collect();
    Report {
        worker: "w".into(),
        pools: vec![String::new()],
        toolset,
        used_from: 0,
        checked: used.clone(),
        used,
    }
}

#[test]
fn a_result_whose_tools_never_arrive_is_served_only_until_a_later_inventory() {
    let mut open = OpenInventory::new(Inventory::default());
    open.receive(&report(7, &["/a"]), 0).unwrap();
    let saved_ms = 2 * REPORTED_WITHIN_MS;
    let verdicts = Verdicts::of(Saved { revision: 1, saved_ms, inventory: open.inventory });
    for (toolset, tools, is_known) in [(7, 1, true), (7, 2, false), (8, 1, false)] {
        let verdict = |written_ms| verdicts.of_result(Stamp { toolset, tools }, "", written_ms);
        assert_eq!(verdict(saved_ms - 1000), Verdict::Current);
        assert_eq!(verdict(0), if is_known { Verdict::Current } else { Verdict::Unknown });
    }
}

#[test]
fn the_oldest_toolsets_and_oversized_reports_are_dropped() {
    let mut open = OpenInventory::new(Inventory::default());
    assert_eq!(open.receive(&report(1, &[&"x".repeat(513)]), 0), None);
    for toolset in 1..=MAX_TOOLSETS as u64 + 1 {
        assert_eq!(open.receive(&report(toolset, &["/a"]), 0).unwrap().recorded, 1);
    }
    assert!(open.inventory.toolsets.len() < MAX_TOOLSETS && open.inventory.toolsets[0].id > 1);
    let verdicts = Verdicts::of(Saved { inventory: open.inventory, ..Saved::default() });
    assert_eq!(verdicts.of_unstamped("w"), Verdict::Unknown);
}

#[test]
fn the_released_sample_opens_whole() {
    let sample = include_bytes!("../../../../tests/released/inventory-1.pb");
    assert_eq!(Saved::decode(sample).unwrap().encode().unwrap(), sample);
    let verdicts = Verdicts::of(Saved::decode(sample).unwrap());
    let toolsets = verdicts.saved.inventory.toolsets.iter();
    let stamps =
        toolsets.map(|toolset| Stamp { toolset: toolset.id, tools: toolset.tools.len() as u32 });
    let judged: Vec<_> = stamps.map(|stamp| verdicts.of_result(stamp, "", 0)).collect();
    assert_eq!(judged, [Verdict::Changed("/usr/bin/tool".into()), Verdict::Current]);
}

#[test]
fn the_stored_versions_never_change() {
    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join("file");
    std::fs::write(&file, "text").unwrap();
    std::fs::set_permissions(file, std::os::unix::fs::PermissionsExt::from_mode(0o750)).unwrap();
    let versions =
        crate::Versions::new("flags", "docker://a/b@sha256:1", vec![folder.path().into()]);
    let inside = |name: &str| format!("{}/{name}", folder.path().display());
    let hash = |text: &str| blake3::hash(text.as_bytes()).as_bytes()[..16].to_vec();
    for (name, expected) in [
        (inside("file"), hash("\x40\0\0\0text")),
        (crate::DEFAULT_IMAGE.into(), hash("sha256:1")),
        (inside("absent"), vec![]),
        (inside("../../etc/passwd"), vec![]),
        ("/etc/passwd".into(), vec![]),
    ] {
        assert_eq!(versions.of_all(vec![name.clone()]).unwrap()[0].version, expected, "{name}");
    }
}
