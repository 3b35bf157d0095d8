//! The nodes, volumes and bucket of one history. Applies steps to them, and checks each response
//! against the *promises*: the acknowledged writes that must still be readable.

use std::{
    collections::BTreeMap,
    fs::{self, File},
    path::{Path, PathBuf},
    sync::Mutex,
    time::{Duration, Instant},
};

use rand::{RngExt as _, SeedableRng as _, rngs::StdRng};
use tonic::{Code, Result, Status};

use super::{
    client::NodeProcess,
    promises::{Item, Location, Promises},
    steps::{BLOB_LENS, BLOBS, NodeFlags, Step, Termination},
    volume::{Fault, Volume, shell, walk},
};

/// Half of the shortest `--expire_after` in [`NodeFlags`].
const PROMISED_MINUTES: u64 = 30;

/// How long a call may take while the bucket works.
const DEADLINE: Duration = Duration::from_secs(60);

/// After how long a call is cancelled while the bucket is broken. A cancelled call proves nothing
/// and fails no test.
const BROKEN_BUCKET_DEADLINE: Duration = Duration::from_millis(400);

pub(super) struct World {
    nodes: Vec<Node>,
    bucket: Option<Volume>,
    is_bucket_broken: bool,
    dir: PathBuf,
    pub(super) blobs: Vec<Vec<u8>>,
    promises: Promises,
    /// Whether the only copy of a blob may have been lost without its node knowing yet.
    may_have_lost: bool,
    /// How often each call ended with each code.
    tally: Mutex<BTreeMap<String, u64>>,
}

struct Node {
    process: Option<NodeProcess>,
    volume: Volume,
    flags: NodeFlags,
    fault: Option<Fault>,
    /// Whether the device has failed since the file system was mounted.
    is_damaged: bool,
    /// The number of power losses, from which the node's boot ID is made.
    boots: u64,
}

impl World {
    /// Starts one node for each element of `flags`.
    pub(super) fn start(dir: &Path, has_bucket: bool, flags: &[NodeFlags]) -> Self {
        let node = |(number, flags): (usize, &NodeFlags)| Node {
            process: None,
            volume: Volume::new(dir.join(format!("node{number}"))),
            flags: *flags,
            fault: None,
            is_damaged: false,
            boots: 0,
        };
        let mut world = Self {
            nodes: flags.iter().enumerate().map(node).collect(),
            bucket: has_bucket.then(|| Volume::new(dir.join("bucket"))),
            is_bucket_broken: false,
            dir: dir.to_owned(),
            blobs: (0..BLOBS).map(blob).collect(),
            promises: Promises::default(),
            may_have_lost: false,
            tally: Mutex::default(),
        };
        (0..flags.len()).for_each(|node| world.start_node(node));
        world
    }

    pub(super) fn process(&self, node: usize) -> &NodeProcess {
        self.nodes[node].process.as_ref().unwrap()
    }

    pub(super) fn log(&self, node: usize) -> String {
        fs::read_to_string(self.log_path(node)).unwrap()
    }

    pub(super) async fn apply(&mut self, node: usize, step: Step) {
        println!("node {node}: {step:?}");
        match step {
            Step::Write(blob) => self.write(node, Item::Blob(blob)).await,
            Step::WriteResult(blob) => {
                self.write(node, Item::Blob(blob)).await;
                self.write(node, Item::Result(blob)).await;
            }
            Step::Execute(blob) => {
                let action = self.process(node).execute(&self.blobs[blob]);
                // After a restart the cluster may need several seconds to agree on a scheduler.
                let _ =
                    tokio::time::timeout(BROKEN_BUCKET_DEADLINE * 2, self.call("execute", action))
                        .await;
            }
            Step::DropPageCache => self.nodes[node].volume.drop_page_cache(),
            Step::BreakDisk(fault) => {
                let node = &mut self.nodes[node];
                node.volume.inject(fault);
                node.fault = Some(fault);
                node.is_damaged |=
                    matches!(fault, Fault::BadBlocks(_) | Fault::PoolFull | Fault::ReadOnly);
            }
            Step::BreakBucket(fault) => {
                self.bucket.as_mut().unwrap().inject(fault);
                self.is_bucket_broken = true;
            }
            Step::Heal => self.heal(node),
            Step::Restart(end, flags) => {
                self.end_node(node, end);
                self.nodes[node].flags = flags;
                self.start_node(node);
            }
            Step::Age(minutes) => self.age(minutes),
        }
        self.withdraw_promises(node);
    }

    /// Reads a blob in every way, and its result. Returns whether every call got an answer.
    pub(super) async fn check(&self, node: usize, blob: usize, offset: usize) -> bool {
        let process = self.process(node);
        let bytes = &self.blobs[blob];
        let result = self.call("read result", process.read_result(bytes)).await;
        let codes: [Code; 3] = tokio::join!(
            self.call("read", process.read(bytes, offset % bytes.len())),
            self.call("read batch", process.read_batch(bytes)),
            self.call("find", process.find(bytes)),
        )
        .into();
        let is_missing = codes.contains(&Code::NotFound);
        for (item, is_missing) in
            [(Item::Blob(blob), is_missing), (Item::Result(blob), result == Code::NotFound)]
        {
            if self.promises.must_serve(node, item) {
                assert!(!is_missing, "node {node} lost {item:?}: {codes:?}");
                self.count("promises checked".to_owned());
            }
        }
        if result == Code::Ok && is_missing {
            assert!(
                self.may_have_lost,
                "node {node} served result {blob} without its blob: {codes:?}"
            );
            // The read has revealed the loss. Write-back learns of it only when it tries the
            // upload.
            if self.bucket.is_none() {
                let again = self.call("read result", process.read_result(bytes)).await;
                assert_ne!(
                    again,
                    Code::Ok,
                    "node {node} still serves result {blob} without its blob"
                );
            }
        }
        codes.iter().chain([&result]).all(|code| matches!(code, Code::Ok | Code::NotFound))
    }

    /// Ends all faults, then requires answers about every blob. Prints the tally.
    pub(super) async fn finish(mut self) {
        for node in 0..self.nodes.len() {
            self.heal(node);
            if self.nodes[node].is_damaged {
                self.apply(node, Step::Restart(Termination::Sigkill, self.nodes[node].flags)).await;
            }
        }
        for node in 0..self.nodes.len() {
            for blob in 0..BLOBS {
                let began = Instant::now();
                while !self.check(node, blob, 0).await {
                    assert!(began.elapsed() < DEADLINE, "node {node} does not recover blob {blob}");
                    tokio::time::sleep(Duration::from_millis(100)).await;
                }
            }
            assert!(!self.log(node).contains("panicked"), "node {node} panicked");
        }
        println!("tally {:?}", self.tally.lock().unwrap());
    }

    async fn write(&mut self, node: usize, item: Item) {
        let process = self.process(node);
        let code = match item {
            Item::Blob(blob) => self.call("write", process.write(&self.blobs[blob])).await,
            Item::Result(blob) => {
                self.call("write result", process.write_result(&self.blobs[blob])).await
            }
        };
        let flags = self.nodes[node].flags;
        let location = if self.bucket.is_some() && !flags.write_back {
            Location::Bucket
        } else if flags.sync_writes {
            Location::Device(node)
        } else {
            Location::PageCache(node)
        };
        if code == Code::Ok {
            self.promises.acknowledge(item, location);
        }
    }

    /// A failing device promises nothing, nor does a store without a bucket that has to evict.
    fn withdraw_promises(&mut self, number: usize) {
        let node = &self.nodes[number];
        let evicts = node.flags.small_cache || matches!(node.fault, Some(Fault::Full));
        if node.is_damaged || evicts && self.bucket.is_none() {
            self.may_have_lost |= self.promises.lose_disk(number) || self.bucket.is_none();
        }
    }

    fn heal(&mut self, node: usize) {
        self.nodes[node].volume.heal();
        self.nodes[node].fault = None;
        self.bucket.iter_mut().for_each(Volume::heal);
        self.is_bucket_broken = false;
    }

    fn end_node(&mut self, number: usize, end: Termination) {
        let node = &mut self.nodes[number];
        let process = node.process.take().unwrap();
        match end {
            Termination::Sigterm => {
                if process.stop() {
                    self.promises.stopped_cleanly(number);
                }
            }
            Termination::Sigkill | Termination::DiskReplaced => drop(process),
            Termination::PowerLoss { after_commit } => {
                node.volume.cut_power(after_commit);
                drop(process);
                node.boots += 1;
                node.is_damaged = true;
                self.promises.lose_page_cache(number);
                // A pending write-back counts as present until its upload is tried.
                self.may_have_lost |=
                    self.bucket.is_some() && node.flags.write_back && !node.flags.sync_writes;
            }
        }
        if std::mem::take(&mut node.is_damaged) {
            node.volume.remount();
        }
        self.heal(number);
        if matches!(end, Termination::DiskReplaced) {
            let dir = &self.nodes[number].volume.dir;
            fs::remove_dir_all(dir.join("cache")).unwrap();
            self.promises.lose_disk(number);
        }
    }

    fn start_node(&mut self, number: usize) {
        let node = &self.nodes[number];
        let NodeFlags { small_cache, sync_writes, write_back, compress, expire_hours } = node.flags;
        let mut flags = vec![
            format!("--port={}", 1230 + number),
            format!("--cache_dir={}/cache", node.volume.dir.display()),
            format!("--cache_size={}", if small_cache { "4MiB" } else { "1GiB" }),
        ];
        flags.extend(sync_writes.then(|| "--sync_writes".to_owned()));
        if let Some(bucket) = &self.bucket {
            flags.extend([
                format!("--bucket=file://{}/bucket", bucket.dir.display()),
                format!("--bind_port={}", 7940 + number),
                // Node 0 joins node 1, and all others join node 0.
                format!("--join=127.0.0.1:{}", 7940 + usize::from(number == 0)),
                format!("--write_back={write_back}"),
                format!("--compress={compress}"),
            ]);
            flags.extend((expire_hours > 0).then(|| format!("--expire_after={expire_hours}h")));
        }
        // The node sees a new boot ID after each power loss, as after a real reboot.
        let boot_id = self.dir.join(format!("boot{number}"));
        fs::write(&boot_id, format!("boot-{}\n", node.boots)).unwrap();
        shell(&format!("mount --bind '{}' /proc/sys/kernel/random/boot_id", boot_id.display()));
        self.nodes[number].process = Some(NodeProcess::start(&flags, &self.log_path(number)));
    }

    fn age(&mut self, minutes: u64) {
        (0..self.nodes.len()).for_each(|node| self.end_node(node, Termination::Sigkill));
        for path in walk(&self.bucket.as_ref().unwrap().dir) {
            let file = File::open(path).unwrap();
            let modified = file.metadata().unwrap().modified().unwrap();
            file.set_modified(modified - Duration::from_secs(60 * minutes)).unwrap();
        }
        self.promises.age(minutes, PROMISED_MINUTES);
        (0..self.nodes.len()).for_each(|node| self.start_node(node));
    }

    async fn call<T>(&self, name: &str, call: impl Future<Output = Result<T>>) -> Code {
        let deadline = if self.is_bucket_broken { BROKEN_BUCKET_DEADLINE } else { DEADLINE };
        let answer = tokio::time::timeout(deadline, call).await;
        let answer = answer.unwrap_or_else(|_| Err(Status::cancelled("no answer in time")));
        let status = answer.err().unwrap_or_else(|| Status::ok(""));
        if !matches!(status.code(), Code::Ok | Code::NotFound) {
            println!("  {name}: {}", status.message());
        }
        self.count(format!("{name} {:?}", status.code()));
        status.code()
    }

    fn count(&self, event: String) {
        *self.tally.lock().unwrap().entry(event).or_default() += 1;
    }

    fn log_path(&self, node: usize) -> PathBuf {
        self.dir.join(format!("node{node}.log"))
    }
}

impl Drop for World {
    fn drop(&mut self) {
        if std::thread::panicking() {
            for node in 0..self.nodes.len() {
                let log = fs::read_to_string(self.log_path(node)).unwrap_or_default();
                println!("log of node {node}:\n{log}");
            }
        }
    }
}

/// Content whose period is no multiple of a page, so that misplaced blocks show.
fn blob(number: usize) -> Vec<u8> {
    let mut random = StdRng::seed_from_u64(number as u64);
    let period: Vec<u8> = (0..5003).map(|_| random.random()).collect();
    let len = BLOB_LENS[number % BLOB_LENS.len()];
    period.repeat(len.div_ceil(period.len()))[..len].to_vec()
}
