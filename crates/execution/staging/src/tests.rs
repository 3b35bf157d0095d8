//! Stages trees from a real disk store, and reads the layers without mounting them. Tests with
//! commands are in `bbb-worker`, and the conformance test `private_copy` is the binary's.

mod fixture;
mod loans;
mod tools;

use std::{fs, os::unix::fs::MetadataExt as _, pin::pin};

use bbb_reads::{AccessMarks, ReadSet};
use proptest::{
    collection::{btree_map, vec},
    prelude::*,
};

use self::fixture::{Fixture, host_path, layers, shown, until};
use crate::{Error, StagedInputs, StagingRequest, test_trees::NodeSpec};

/// A directory of `count` different files.
fn package(of: &str, count: usize) -> NodeSpec {
    let names: Vec<_> = (0..count).map(|file| format!("f{file}")).collect();
    NodeSpec::directory(names.iter().map(|name| (&**name, NodeSpec::file(&format!("{of} {name}")))))
}

/// A root with `node` at `path`.
fn at(path: &str, node: NodeSpec) -> NodeSpec {
    path.rsplit('/').fold(node, |node, name| NodeSpec::directory([(name, node)]))
}

fn compile(source: &str) -> NodeSpec {
    NodeSpec::directory([("sdk", package("sdk", 100)), ("main.c", NodeSpec::file(source))])
}

/// Keeps the inode of an input from being used for another file, so that its number identifies it.
fn open(inputs: &StagedInputs, path: &str) -> fs::File {
    fs::File::open(host_path(inputs, path)).unwrap()
}

fn is_same(file: &fs::File, inputs: &StagedInputs, path: &str) -> bool {
    file.metadata().unwrap().ino() == open(inputs, path).metadata().unwrap().ino()
}

#[tokio::test]
async fn actions_that_arrive_together_share_one_base_and_stage_only_their_differences() {
    let fixture = Fixture::new(1 << 30);
    let trees: Vec<_> = (0..8).map(|source| compile(&source.to_string())).collect();
    let all = futures::future::join_all(trees.iter().map(|tree| fixture.stage(tree))).await;
    let header = open(&all[0], "sdk/f7");
    assert!(all.iter().all(|inputs| is_same(&header, inputs, "sdk/f7")));
    assert_eq!(header.metadata().unwrap().nlink(), 1);
    drop(all);
    until(|| fixture.layer_count() == 1 && fixture.disk.stats().externals == 1).await;
}

#[tokio::test]
async fn directories_and_large_files_move_out_of_idle_layers_only() {
    let large = NodeSpec::file(&"x".repeat(1 << 20));
    for (part, file) in [(package("npm", 50), "/f7"), (large, "")] {
        let fixture = Fixture::new(1 << 30);
        let tree = |test: &str| at(&format!("{test}.runfiles/{test}"), part.clone());
        let path = |test: &str| format!("{test}.runfiles/{test}{file}");
        let first = fixture.stage(&tree("a")).await;
        let original = open(&first, &path("a"));
        let second = fixture.stage(&tree("b")).await;
        assert!(!is_same(&original, &second, &path("b")));
        assert_eq!(shown(&first), tree("a"));
        let bytes = fixture.disk.stats().external_bytes;
        drop(first);
        assert!(is_same(&original, &*fixture.stage(&tree("c")).await, &path("c")));
        until(|| fixture.layer_count() == 2 && fixture.disk.stats().external_bytes == bytes).await;
        assert_eq!(fixture.disk.external_entries().damage_count(), 0);
    }
}

#[tokio::test]
async fn a_base_is_not_broken_up_for_a_small_part() {
    let fixture = Fixture::new(1 << 30);
    let NodeSpec::Directory { mut nodes, properties } = package("flat", 100) else { panic!() };
    nodes.insert("small".into(), package("small", 10));
    let tree = NodeSpec::Directory { nodes, properties };
    let base = layers(&*fixture.stage(&tree).await);
    fixture.stage(&at("other", package("small", 10))).await;
    assert_eq!(layers(&*fixture.stage(&tree).await), base);
}

#[tokio::test]
async fn a_tree_becomes_the_base_once_its_deltas_have_cost_as_much() {
    let fixture = Fixture::new(1 << 30);
    let tree = |of| NodeSpec::directory([("sdk", package("sdk", 100)), ("src", package(of, 60))]);
    fixture.stage(&tree("old")).await;
    let mut depths = Vec::new();
    for _ in 0..6 {
        depths.push(layers(&*fixture.stage(&tree("new")).await).len());
    }
    assert_eq!(depths, [2, 2, 2, 2, 1, 1]);
}

#[tokio::test]
async fn instances_share_nothing() {
    let fixture = Fixture::new(1 << 30);
    let header = open(&*fixture.stage(&compile("")).await, "sdk/f7");
    let mut request = fixture.request(&compile("")).await;
    request.sources.instance = "other".parse().unwrap();
    assert!(!is_same(&header, &fixture.staging.stage(request).await.unwrap().0, "sdk/f7"));
}

#[tokio::test]
async fn a_base_that_its_first_action_could_not_fill_serves_others() {
    let fixture = Fixture::new(1 << 30);
    let request = fixture.request(&compile("lost")).await;
    fixture.disk.external_entries().evict(u64::MAX).await.unwrap();
    assert!(matches!(fixture.staging.stage(request).await, Err(Error::Missing(_))));
    assert_eq!(layers(&*fixture.stage(&compile("other")).await).len(), 2);
}

#[tokio::test]
async fn staging_can_be_cancelled_at_any_step() {
    let fixture = Fixture::new(1 << 30);
    for steps in 1..12 {
        let tree = at(&format!("path{steps}"), package(&(steps / 2).to_string(), 100));
        let mut staging = Box::pin(fixture.staging.stage(fixture.request(&tree).await));
        let mut polls = 0..steps;
        let some_steps = |context: &mut std::task::Context<'_>| match polls.next() {
            Some(_) => staging.as_mut().poll(context).map(drop),
            None => ().into(),
        };
        std::future::poll_fn(some_steps).await;
        drop(staging);
        fixture.stage(&tree).await;
    }
    assert_eq!(fixture.disk.external_entries().damage_count(), 0);
}

#[tokio::test]
async fn a_lazy_action_writes_only_what_it_needs_and_the_next_one_the_rest() {
    let fixture = Fixture::new(1 << 30);
    let mut ahead = ReadSet::default();
    ahead.add(["sdk", "f0"], AccessMarks::NONE);
    let request = StagingRequest { prefetch: Some(ahead), ..fixture.request(&compile("")).await };
    let (lazy, _) = fixture.staging.stage(request).await.unwrap();
    let sdk = lazy.root().directory(0);
    sdk.file(1).fetch().await.unwrap();
    assert_eq!([0, 1, 2].map(|index| sdk.file(index).is_written()), [true, true, false]);
    assert_eq!(sdk.file(1).read(2..6).await.unwrap(), b"k f1");
    assert_eq!(layers(&*fixture.stage(&compile("")).await), layers(&lazy));
}

#[tokio::test]
async fn a_deletion_by_another_program_is_noticed_also_after_a_move() {
    let fixture = Fixture::new(1 << 30);
    let tree = |path| at(path, package("npm", 50));
    fixture.stage(&tree("a")).await;
    fs::remove_file(host_path(&*fixture.stage(&tree("b")).await, "b/f7")).unwrap();
    assert_eq!(fixture.disk.external_entries().damage_count(), 1);
    fixture.stage(&tree("b")).await;
    until(|| fixture.layer_count() == 1).await;
}

#[tokio::test]
async fn copies_are_made_anew_each_day() {
    let fixture = Fixture::new(1 << 30);
    fs::write(host_path(&*fixture.stage(&compile("")).await, "sdk/f7"), "rotten").unwrap();
    tokio::time::pause();
    tokio::time::advance(std::time::Duration::from_hours(24)).await;
    tokio::time::resume();
    fixture.stage(&compile("")).await;
}

#[tokio::test]
async fn the_store_evicts_a_layer_only_while_it_is_idle() {
    let fixture = Fixture::new(1 << 30);
    let inputs = fixture.stage(&compile("")).await;
    fixture.disk.external_entries().evict(u64::MAX).await.unwrap();
    assert_eq!(shown(&inputs), compile(""));
    drop(inputs);
    fixture.disk.external_entries().evict(u64::MAX).await.unwrap();
    assert_eq!(fixture.disk.stats().external_bytes, 0);
    until(|| fixture.layer_count() == 0).await;
}

#[tokio::test]
async fn an_action_waits_for_a_copy_that_would_exceed_the_budget() {
    let fixture = Fixture::new(4 << 20);
    let tree = |path| at(path, NodeSpec::file(&"x".repeat(1 << 20)));
    let first = fixture.stage(&tree("a")).await;
    let original = open(&first, "a");
    let mut second = pin!(fixture.staging.stage(fixture.request(&tree("b")).await));
    // Paused time passes only when nothing else can happen.
    tokio::time::pause();
    assert!(tokio::time::timeout(std::time::Duration::from_secs(20), &mut second).await.is_err());
    drop(first);
    let (second, _) = second.await.unwrap();
    assert!(is_same(&original, &second, "b"));

    // It does not wait for ever. The excess evicts no blob, and does not stay.
    let third = fixture.stage(&tree("c")).await;
    tokio::time::resume();
    assert_eq!(fixture.disk.stats().evictions, 0);
    drop(third);
    until(|| fixture.layer_count() == 1).await;
}

#[tokio::test]
async fn idle_layers_stay_within_the_budgets_of_disk_and_memory() {
    // Two of these trees fit the first budget, and one beside the largest fits the second.
    for fixture in [Fixture::new(2 << 20), Fixture::with_memory(1 << 30, 30_000)] {
        for name in ["a", "b", "c", "d"] {
            fixture.stage(&package(name, 100)).await;
        }
        until(|| fixture.layer_count() == 2).await;
    }
}

/// Few names and contents, so that trees have much in common at equal and at other paths.
fn any_tree() -> impl Strategy<Value = NodeSpec> {
    let leaf = prop_oneof![
        "[xy]?".prop_map(|content| NodeSpec::file(&content)),
        "[xy]".prop_map(|target| NodeSpec::symlink(&target)),
        Just(NodeSpec::file("x").changed_at(1)),
        Just(package("p", 20).changed_at(2)),
        (19..21_usize).prop_map(|count| package("p", count)),
    ];
    let directory = |node: BoxedStrategy<NodeSpec>| {
        btree_map("[a-c]", node, 0..4)
            .prop_map(|nodes| NodeSpec::Directory { nodes, properties: Default::default() })
    };
    let node = leaf.prop_recursive(2, 8, 3, directory);
    (directory(node.boxed()), prop_oneof![3 => Just("sdk"), 1 => Just("moved")])
        .prop_map(|(src, sdk)| NodeSpec::directory([("src", src), (sdk, package("sdk", 60))]))
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(bbb_testing::short_or_long(12, 300)))]

    #[test]
    fn each_action_has_its_own_tree_whatever_came_before_and_runs_beside_it(
        actions in vec((any_tree(), 0..3_usize), 10),
    ) {
        tokio::runtime::Runtime::new().unwrap().block_on(async {
            let fixture = Fixture::new(1 << 30);
            let mut running = Vec::new();
            for (tree, survivors) in actions {
                running.insert(0, (fixture.stage(&tree).await, tree));
                running.iter().for_each(|(inputs, tree)| assert_eq!(shown(inputs), *tree));
                running.truncate(survivors);
            }
            running.clear();
            fixture.disk.external_entries().evict(u64::MAX).await.unwrap();
            until(|| fixture.layer_count() == 0 && fixture.disk.stats().external_bytes == 0).await;
            assert_eq!(fixture.disk.external_entries().damage_count(), 0);
        });
    }
}
