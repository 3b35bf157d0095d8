//! `--lazy_inputs` on workers that start empty: what they fetch, and what happens when a read
//! fails.

use std::{fs, os::unix::fs::PermissionsExt as _, path::PathBuf};

use bbb_reapi::proto::reapi::{self, ExecuteRequest};
use tempfile::TempDir;
use tonic::Code;

use crate::rig::{Files, Node, blob, until};

const FILE_BYTES: usize = 5 << 20;

/// A bucket, and a folder in which a test tells its action when to go on.
struct Cluster {
    bucket: TempDir,
    gates: TempDir,
}

fn content(name: &str) -> Vec<u8> {
    let mut bytes = vec![0; FILE_BYTES];
    rand::fill(&mut bytes[..]);
    bytes[..name.len()].copy_from_slice(name.as_bytes());
    bytes
}

fn inputs() -> Files {
    ["a", "b", "c"].map(|name| (format!("data/{name}"), (content(name), false))).into()
}

impl Cluster {
    fn new() -> Self {
        let gates = tempfile::tempdir_in("/var/tmp").unwrap();
        fs::set_permissions(&gates, fs::Permissions::from_mode(0o755)).unwrap();
        let cluster = Self { bucket: tempfile::tempdir().unwrap(), gates };
        fs::create_dir(cluster.mounted()).unwrap();
        cluster
    }

    fn mounted(&self) -> PathBuf {
        self.bucket.path().join("mounted")
    }

    /// Uploads through a node that then leaves, so that only the bucket has the inputs.
    async fn upload(&self, files: &Files, script: &str) -> ExecuteRequest {
        let mut node = Node::start_member(&self.mounted(), &["--worker_slots=0"]).await;
        let request = node.upload(files, script, reapi::Action::default()).await;
        node.terminate();
        request
    }

    async fn worker(&self) -> Node {
        let bucket = format!("--bucket=file://{}", self.mounted().display());
        let gates = format!("--sandbox_folder={}", self.gates.path().display());
        let hosts = ["--bind_host=127.0.0.1", "--advertise_host=127.0.0.1", "--bind_port=0"];
        let line = ["env", "BBB_TEST_TIMEOUT_SPEEDUP=10", env!("CARGO_BIN_EXE_buildbuildbuild")];
        let flags = [&[&bucket, &gates, "--lazy_inputs"][..], &hosts].concat();
        Node::start_by(&line, tempfile::tempdir().unwrap(), &flags).await
    }

    /// A script that waits for [`Self::open`], and then counts the bytes of an input without
    /// noticing a failure.
    fn gated_script(&self) -> String {
        format!(
            "until test -e {}/open; do sleep 0.02; done; cat data/a | wc -c",
            self.gates.path().display()
        )
    }

    fn open(&self) {
        fs::write(self.gates.path().join("open"), "").unwrap();
    }

    /// Whether a process runs [`Self::gated_script`].
    fn is_running(&self) -> bool {
        let marker = format!("until test -e {}", self.gates.path().display());
        let lines = fs::read_dir("/proc")
            .unwrap()
            .flatten()
            .flat_map(|it| fs::read(it.path().join("cmdline")));
        lines.into_iter().any(|line| String::from_utf8_lossy(&line).contains(&marker))
    }

    async fn until_running(&self) {
        while !until(|| self.is_running()).await {}
    }
}

/// How many of the large inputs a node's store has.
fn files_on(node: &Node) -> usize {
    let mut find = std::process::Command::new("find");
    find.arg(node.actions().with_file_name("cas")).args(["-size", "+4M", "-printf", "."]);
    find.output().unwrap().stdout.len()
}

#[tokio::test]
async fn a_worker_fetches_only_what_is_read_and_next_time_ahead() {
    bbb_testing::needs!(Sandbox, Fuse);
    // The layer sets a high bit in the inode numbers of the files that it serves.
    const SCRIPT: &str =
        "stat -c '%n %s' data/*; head -c 1 data/a; echo \" $(($(stat -c %i data/a) >> 48 != 0))\"";
    let cluster = Cluster::new();
    let mut files = inputs();
    for is_served in [1, 0] {
        files.insert("data/b".into(), (content("b"), false));
        let request = cluster.upload(&files, SCRIPT).await;
        let mut worker = cluster.worker().await;
        let sizes = ["a", "b", "c"].map(|name| format!("data/{name} {FILE_BYTES}\n")).concat();
        assert_eq!(worker.execute(request).await.stdout, format!("{sizes}a {is_served}\n"));
        assert_eq!(files_on(&worker), 1);
        worker.await_text("/metrics", "bbb_recorded_actions_total{inputs=\"lazy\"} 1").await;
        worker.terminate();
    }
}

#[tokio::test]
async fn an_output_that_is_an_unfetched_input_is_collected() {
    bbb_testing::needs!(Sandbox, Fuse);
    let cluster = Cluster::new();
    let mut files = inputs();
    files.insert("rig.out".into(), (content("out"), false));
    let request = cluster.upload(&files, ": rig.out").await;
    let result = cluster.worker().await.response(request).await.unwrap().result.unwrap();
    let expected = blob(&mut Vec::new(), files["rig.out"].0.clone());
    assert_eq!(result.output_files[0].digest, Some(expected));
}

#[tokio::test]
async fn a_read_during_an_outage_of_the_bucket_discards_the_run() {
    bbb_testing::needs!(Sandbox, Fuse);
    let cluster = Cluster::new();
    let request = cluster.upload(&inputs(), &cluster.gated_script()).await;
    let worker = cluster.worker().await;
    let outage = async {
        cluster.until_running().await;
        let away = cluster.bucket.path().join("away");
        fs::rename(cluster.mounted(), &away).unwrap();
        cluster.open();
        while !until(|| worker.log().contains("cannot fetch the input")).await {}
        fs::rename(away, cluster.mounted()).unwrap();
    };
    let (outcome, ()) = tokio::join!(worker.execute(request), outage);
    assert_eq!(outcome.stdout, format!("{FILE_BYTES}\n"));
    assert!(until(|| !cluster.is_running()).await);
}

#[tokio::test]
async fn a_command_that_fails_while_it_waits_for_an_input_runs_again_with_all() {
    bbb_testing::needs!(Sandbox, Fuse);
    let cluster = Cluster::new();
    // Like a test with a deadline for one step, it fails whenever its input has to be fetched.
    let script = "cat data/* >/dev/null; test $(($(stat -c %i data/a) >> 48)) = 0";
    let request = cluster.upload(&inputs(), script).await;
    let worker = cluster.worker().await;
    assert_eq!(worker.execute(request).await.code, 0);
    assert!(worker.log().contains("the command failed after it had waited"), "{}", worker.log());
}

#[tokio::test]
async fn an_input_that_is_lost_before_its_read_is_reported_as_missing() {
    bbb_testing::needs!(Sandbox, Fuse);
    let cluster = Cluster::new();
    let request = cluster.upload(&inputs(), &cluster.gated_script()).await;
    let worker = cluster.worker().await;
    let loss = async {
        cluster.until_running().await;
        fs::remove_dir_all(cluster.mounted().join("v2/packs")).unwrap();
        cluster.open();
    };
    let (response, ()) = tokio::join!(worker.response(request), loss);
    let response = response.unwrap();
    assert_eq!(
        (response.status.unwrap().code, response.result),
        (Code::FailedPrecondition as i32, None)
    );
    assert!(until(|| !cluster.is_running()).await);
}

#[tokio::test]
async fn a_node_that_is_killed_during_a_read_leaves_no_process() {
    bbb_testing::needs!(Sandbox, Fuse);
    let cluster = Cluster::new();
    let request = cluster.upload(&inputs(), &cluster.gated_script()).await;
    let worker = cluster.worker().await;
    let reading = async {
        cluster.until_running().await;
        fs::rename(cluster.mounted(), cluster.bucket.path().join("away")).unwrap();
        cluster.open();
        while !until(|| worker.log().contains("Bucket folder disappeared")).await {}
    };
    tokio::select! {
        response = worker.response(request) => panic!("{response:?}"),
        () = reading => {}
    }
    drop(worker);
    assert!(until(|| !cluster.is_running()).await);
}
