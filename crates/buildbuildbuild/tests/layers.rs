//! Checks the structure that `ARCHITECTURE.md` describes: a crate may only depend on earlier
//! groups, and on crates in lower layers. Add each new crate to `LAYERS`.

#![expect(clippy::expect_used, reason = "a test")]

use std::{
    collections::{BTreeMap, BTreeSet},
    process::Command,
};

use serde_json::Value;

/// The folders of `crates`, each of which may use those before it.
const GROUPS: [&str; 10] = [
    "base",
    "storage",
    "execution",
    "cluster",
    "insight",
    "api",
    "clients",
    "tools",
    "operations",
    "buildbuildbuild",
];

/// Each crate with its layer. A crate may depend only on crates with a lower number.
const LAYERS: [(&str, u8); 77] = [
    ("bbb-dyn-async", 0),
    ("bbb-masking", 0),
    ("bbb-digest", 1),
    ("bbb-lifecycle", 1),
    ("bbb-metrics", 1),
    ("bbb-outbound", 1),
    ("bbb-platform", 1),
    ("bbb-sandbox-api", 1),
    ("bbb-testing", 1),
    ("bbb-sockaddr", 1),
    ("bbb-sync", 1),
    ("bbb-textfile", 1),
    ("bbb-batcher", 2),
    ("bbb-git", 2),
    ("bbb-html", 2),
    ("bbb-inventory", 2),
    ("bbb-membership", 2),
    ("bbb-oidc", 2),
    ("bbb-rows", 2),
    ("bbb-reapi", 2),
    ("bbb-sandbox", 2),
    ("bbb-scheduler", 2),
    ("bbb-bucket-errors", 2),
    ("bbb-tool-wire", 2),
    ("bbb-archive", 3),
    ("bbb-synced-list", 3),
    ("bbb-process-sandbox", 3),
    ("bbb-store", 3),
    ("bbb-work-wire", 3),
    ("bbb-build-events", 3),
    ("bbb-row-archive", 3),
    ("bbb-telemetry", 3),
    ("bbb-bucket-client", 4),
    ("bbb-disk", 4),
    ("bbb-reads", 4),
    ("bbb-action-diff", 4),
    ("bbb-row-index", 4),
    ("bbb-bucket-layout", 5),
    ("bbb-test-bucket", 5),
    ("bbb-logs", 5),
    ("bbb-staging", 5),
    ("bbb-misses", 5),
    ("bbb-tracker", 5),
    ("bbb-timeline", 5),
    ("bbb-trends", 5),
    ("bbb-bucket-format1", 6),
    ("bbb-bucket-packs", 6),
    ("bbb-rechecks", 6),
    ("bbb-tiers", 6),
    ("bbb-access", 6),
    ("bbb-bucket", 7),
    ("bbb-port", 7),
    ("bbb-assets", 7),
    ("bbb-worker", 7),
    ("bbb-input-layer", 8),
    ("bbb-registry", 8),
    ("bbb-runners", 8),
    ("bbb-tool-caches", 8),
    ("bbb-images", 9),
    ("bbb-node-rpc", 9),
    ("bbb-bench", 10),
    ("bbb-client", 10),
    ("bbb-docker", 10),
    ("bbb-grpc", 10),
    ("bbb-e2e-tools", 10),
    ("bbb-web", 10),
    ("bbb-worker-gateway", 10),
    ("bbb-external-worker", 11),
    ("bbb-distrust", 11),
    ("bbb-fuzz", 11),
    ("bbb-sim", 12),
    ("bbb-flags", 12),
    ("bbb-portable", 12),
    ("bbb-deploy", 13),
    ("bbb-health", 13),
    ("buildbuildbuild", 14),
    ("bbb-features", 15),
];

/// Each row: a crate, the crates that it must not depend on, and the reason.
const UNKNOWN_TO: [(&str, &[&str], &str); 10] = [
    (
        "bbb-client",
        &["bbb-disk", "bbb-sandbox", "bbb-web", "bbb-worker"],
        "clients also run on macOS",
    ),
    ("bbb-portable", &["bbb-images", "bbb-input-layer"], "`bbb` also runs on macOS"),
    ("bbb-port", &["bbb-grpc", "bbb-store"], "HTTP caches and pages share the port"),
    (
        "bbb-tiers",
        &["bbb-bucket-client", "bbb-bucket-layout", "bbb-disk"],
        "the layers know stores by their traits",
    ),
    ("bbb-assets", &["tonic"], "RPC stops at bbb-grpc; only stored messages go lower"),
    (
        "bbb-membership",
        &["tonic", "prost"],
        "membership speaks by gossip; calls are bbb-node-rpc's",
    ),
    ("bbb-digest", &["tokio"], "digests are values; nothing in them waits"),
    ("bbb-scheduler", &["tonic", "bbb-reapi"], "a result is bytes to the scheduler"),
    ("bbb-tiers", &["tonic"], "RPC stops at bbb-grpc; only stored messages go lower"),
    ("bbb-worker", &["tonic"], "RPC stops at bbb-grpc; only stored messages go lower"),
];

#[test]
fn crates_depend_only_on_lower_layers() {
    let layers = BTreeMap::from(LAYERS);
    let crates = dependencies();
    let mut edges = 0;
    for (name, dependencies) in &crates {
        let layer = layers.get(name.as_str()).unwrap_or_else(|| panic!("{name} has no layer"));
        for dependency in dependencies.iter().filter(|dependency| crates.contains_key(*dependency))
        {
            let below = layers[dependency.as_str()];
            assert!(
                below < *layer,
                "{name} (layer {layer}) depends on {dependency} (layer {below})"
            );
            edges += 1;
        }
    }
    assert_eq!(crates.len(), layers.len(), "LAYERS names a crate that is gone");
    assert!(edges > 10, "only {edges} arrows were seen: cargo metadata was not understood");
}

#[test]
fn groups_depend_only_on_earlier_groups() {
    let manifests = manifests();
    let group = |name: &str| {
        let (_, below) = manifests.get(name)?.rsplit_once("/crates/")?;
        let group = GROUPS.iter().position(|group| below.starts_with(&format!("{group}/")));
        Some(group.unwrap_or_else(|| panic!("{name} is in no group")))
    };
    let mut edges = 0;
    for (name, dependencies) in dependencies() {
        let Some(own) = group(&name) else { continue };
        for (dependency, other) in dependencies.iter().filter_map(|it| Some((it, group(it)?))) {
            assert!(other <= own, "{name} in {} depends on {dependency}", GROUPS[own]);
            edges += 1;
        }
    }
    assert!(edges > 10, "only {edges} arrows were seen: cargo metadata was not understood");
}

#[test]
fn crates_have_no_forbidden_dependencies() {
    let crates = dependencies();
    for (name, unknown, reason) in UNKNOWN_TO {
        for dependency in unknown {
            let known = crates[name].iter().any(|known| known == dependency);
            assert!(!known, "{name} depends on {dependency}, but {reason}");
        }
    }
}

#[test]
fn only_the_sandbox_may_be_unsafe() {
    // The fuzz crate is exempt: libFuzzer calls it from C, and it is not part of any shipped
    // binary. `bbb-features` has no code.
    let manifests = manifests();
    for (name, _) in
        LAYERS.into_iter().filter(|(name, _)| !["bbb-fuzz", "bbb-features"].contains(name))
    {
        let manifest =
            std::fs::read_to_string(&manifests[name]).expect("every crate has a manifest");
        let inherits = manifest.contains("[lints]\nworkspace = true");
        assert_eq!(inherits, name != "bbb-sandbox", "{name} and the workspace's lints");
    }
    let workspace = concat!(env!("CARGO_MANIFEST_DIR"), "/../../Cargo.toml");
    let workspace = std::fs::read_to_string(workspace).expect("the workspace has a manifest");
    assert!(workspace.contains("unsafe_code = \"forbid\""));
}

#[test]
fn one_crate_is_tested_with_the_features_of_the_workspace() {
    let workspace = crates_with_features(&["--workspace", FOR_TESTS]);
    let selected = crates_with_features(&["--package=bbb-features", FOR_TESTS]);
    assert!(selected.len() > 100, "cargo tree was not understood: {selected:?}");
    let differing: Vec<_> = selected.difference(&workspace).collect();
    assert!(differing.is_empty(), "tests/features/Cargo.toml lacks features of {differing:#?}");
}

#[test]
fn cargo_run_builds_the_node_with_the_features_of_a_release() {
    let release = crates_with_features(&["--package=buildbuildbuild", FOR_BINARIES]);
    let run = crates_with_features(&["--manifest-path=../../Cargo.toml", FOR_BINARIES]);
    assert!(release.len() > 100, "cargo tree was not understood: {release:?}");
    let differing: Vec<_> = release.difference(&run).collect();
    assert!(differing.is_empty(), "a default member adds features to {differing:#?}");
}

#[test]
fn the_tests_reuse_what_cargo_run_has_compiled() {
    let run = crates_with_features(&["--manifest-path=../../Cargo.toml", FOR_BINARIES]);
    let tests = crates_with_features(&["--workspace", FOR_TESTS]);
    assert!(run.len() > 100, "cargo tree was not understood: {run:?}");
    let differing: Vec<_> = run.difference(&tests).collect();
    assert!(differing.is_empty(), "only the tests ask for some feature of {differing:#?}");
}

/// Build dependencies are left out, because `cargo tree` does not tell their variants apart.
const FOR_BINARIES: &str = "--edges=normal,no-proc-macro";
const FOR_TESTS: &str = "--edges=normal,dev,no-proc-macro";

/// One line for each crate that the selected packages link.
fn crates_with_features(selection: &[&str]) -> BTreeSet<String> {
    let tree =
        cargo(&[&["tree", "--offline", "--prefix=none", "--format={p} {f}"], selection].concat());
    tree.lines().map(|line| line.trim_end_matches("(*)").trim().to_owned()).collect()
}

fn cargo(arguments: &[&str]) -> String {
    let output = Command::new(env!("CARGO"))
        .args(arguments)
        .current_dir(env!("CARGO_MANIFEST_DIR"))
        .output()
        .expect("cargo runs");
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8(output.stdout).expect("cargo prints text")
}

fn packages() -> Vec<Value> {
    let metadata = cargo(&["metadata", "--no-deps", "--offline", "--format-version=1"]);
    let metadata: Value = serde_json::from_str(&metadata).expect("metadata is JSON");
    metadata["packages"].as_array().expect("has packages").clone()
}

fn name(value: &Value) -> String {
    value["name"].as_str().expect("has a name").to_owned()
}

/// The path of each crate's manifest.
fn manifests() -> BTreeMap<String, String> {
    let path = |package: &Value| package["manifest_path"].as_str().expect("has a path").to_owned();
    packages().iter().map(|package| (name(package), path(package))).collect()
}

/// The direct dependencies of every crate of the workspace, those for tests left out.
fn dependencies() -> BTreeMap<String, Vec<String>> {
    let dependencies = |package: &Value| {
        let all = package["dependencies"].as_array().expect("has dependencies");
        all.iter()
            .filter(|dependency| dependency["kind"].as_str() != Some("dev"))
            .map(name)
            .collect()
    };
    packages().iter().map(|package| (name(package), dependencies(package))).collect()
}
