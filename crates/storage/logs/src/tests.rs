//! Tests of `LocalLogs`: the output of actions, and logs that clients write.
//!
//! A finished log is a CAS blob, and a *page* is a record that maps log IDs to such blobs. The
//! *journal* saves the new bytes of live logs every second, so that they outlive the node.

use std::{
    fmt,
    io::Write as _,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
};

use bbb_digest::{Digest, Function};
use bbb_disk::{Disk, DiskSettings};
use bbb_dyn_async::dyn_async;
use bbb_lifecycle::TaskGroup;
use bbb_store::{
    Blob, Cas, CasExt as _, Complete, HashedFile, Instances, ReadOptions, Result as Stored, Source,
    SourceContent, Stores, TreeCache, Trees, conformance::one_thread, journal::JournalStore,
};
use bbb_testing::until;
use futures::{StreamExt as _, TryStreamExt as _};

use super::*;

pub(crate) struct Rig {
    folder: tempfile::TempDir,
    pub(crate) instances: Arc<Instances>,
    logs: Option<Arc<LocalLogs>>,
    group: TaskGroup,
    disk: Arc<Disk>,
}

impl Rig {
    pub(crate) fn start() -> Self {
        Self::start_with_cas(|cas| cas)
    }

    /// Starts a rig whose CAS is wrapped by `wrap`.
    fn start_with_cas(wrap: fn(Arc<dyn Cas>) -> Arc<dyn Cas>) -> Self {
        let folder = tempfile::tempdir().unwrap();
        let group = TaskGroup::new("logs");
        let disk =
            Disk::open(DiskSettings::new(folder.path().join("store"), 1 << 30), &group).unwrap();
        let cache = Arc::new(TreeCache::new(1 << 20));
        let local = Arc::clone(&disk);
        let instances = Arc::new(Instances::new(move |name| {
            let cas = wrap(local.cas(name));
            let trees = Arc::new(Trees::new(name.clone(), Arc::clone(&cas), Arc::clone(&cache)));
            let complete =
                Complete::new(local.action_cache(name), Arc::clone(&cas), Arc::clone(&trees));
            Stores { cas, action_cache: Arc::new(complete), records: local.records(name), trees }
        }));
        let mut rig = Self { folder, instances, logs: None, group, disk };
        rig.logs = Some(rig.start_logs("a", &rig.group));
        rig
    }

    fn logs(&self) -> &Arc<LocalLogs> {
        self.logs.as_ref().unwrap()
    }

    /// Starts the logs of a node that shares this rig's stores.
    fn start_logs(&self, node: &str, group: &TaskGroup) -> Arc<LocalLogs> {
        let folder = self.folder.path().join(node);
        let external_entries = self.disk.external_entries();
        let leaving = group.stop();
        let stores = LogStores { journals: self.journals(), external_entries };
        let instances = Arc::clone(&self.instances);
        LocalLogs::start(node, folder, instances, stores, group, leaving).unwrap()
    }

    fn journals(&self) -> Arc<dyn JournalStore> {
        let folder = self.folder.path().join("journal");
        JournalFolder::start(folder, self.disk.external_entries(), &self.group).unwrap()
    }

    /// Creates an empty file.
    fn file(&self, name: &str) -> std::path::PathBuf {
        let path = self.folder.path().join(name);
        std::fs::write(&path, "").unwrap();
        path
    }
}

async fn read_all(bytes: LogBytes) -> Result<Vec<u8>, LogError> {
    bytes
        .try_fold(Vec::new(), |mut all, piece| async move {
            all.extend_from_slice(&piece);
            Ok(all)
        })
        .await
}

/// The name of a log in the default instance. `number` identifies the action's attempt.
pub(crate) fn log(
    host: bbb_reapi::LogHost,
    number: u128,
    channel: bbb_reapi::Channel,
) -> LogResource {
    let id = bbb_reapi::LogId { host, number, channel };
    LogResource { instance: InstanceName::default(), id }
}

#[tokio::test]
async fn action_log_streams_live_and_is_later_readable_through_another_node() {
    let rig = Rig::start();
    let stdout = rig.file("stdout");
    let stderr = rig.file("stderr");
    let actions = rig.logs().begin(&InstanceName::default(), 7 << 90, stdout.clone(), stderr);
    let name = log(rig.logs().host(), 7 << 90, bbb_reapi::Channel::Stdout);
    let mut file = std::fs::OpenOptions::new().append(true).open(&stdout).unwrap();
    file.write_all(b"one ").unwrap();
    let mut reader = rig.logs().read(&name, 0).await.unwrap();
    let late = rig.logs().read(&name, 4).await.unwrap();
    let beyond = rig.logs().read(&name, 8).await.unwrap();
    assert_eq!(reader.next().await.unwrap().unwrap(), "one ");
    file.write_all(b"two").unwrap();
    assert_eq!(reader.next().await.unwrap().unwrap(), "two");
    let other = LogResource { instance: "x".parse().unwrap(), ..name.clone() };
    assert!(matches!(rig.logs().read(&other, 0).await, Err(LogError::Unknown)));

    let hashed = HashedFile::hash(Function::Sha256, &stdout).unwrap();
    let digest = hashed.digest();
    rig.instances.get(&InstanceName::default()).cas.put(digest, hashed.into()).await.unwrap();
    actions.end(digest, Digest::empty(Function::Sha256));
    assert!(reader.next().await.is_none());
    assert_eq!(read_all(late).await.unwrap(), b"two");
    assert_eq!(read_all(rig.logs().read(&name, 4).await.unwrap()).await.unwrap(), b"two");
    let error = rig.logs().read(&name, 8).await.err().unwrap();
    assert!(matches!(error, LogError::OutOfRange { offset: 8, len: 7 }), "{error}");
    let error = read_all(beyond).await.unwrap_err();
    assert!(matches!(error, LogError::OutOfRange { offset: 8, len: 7 }), "{error}");
    let empty = log(rig.logs().host(), 7 << 90, bbb_reapi::Channel::Stderr);
    assert_eq!(read_all(rig.logs().read(&empty, 0).await.unwrap()).await.unwrap(), b"");

    rig.group.shut_down(std::time::Duration::from_secs(5)).await;
    let group = TaskGroup::new("after");
    let other = rig.start_logs("b", &group);
    assert_eq!(rig.disk.stats().results, 1, "both logs share a page");
    assert_eq!(read_all(other.read(&name, 0).await.unwrap()).await.unwrap(), b"one two");
    assert_eq!(read_all(other.read(&empty, 0).await.unwrap()).await.unwrap(), b"");
}

#[tokio::test]
async fn an_interrupted_log_cuts_its_readers_and_stays_readable() {
    let rig = Rig::start();
    let stdout = rig.file("stdout");
    let stderr = rig.file("stderr");
    std::fs::write(&stdout, "so far").unwrap();
    let actions = rig.logs().begin(&InstanceName::default(), 1, stdout.clone(), stderr);
    let name = log(rig.logs().host(), 1, bbb_reapi::Channel::Stdout);
    let mut reader = rig.logs().read(&name, 0).await.unwrap();
    assert_eq!(reader.next().await.unwrap().unwrap(), "so far");
    drop(actions);
    assert!(matches!(reader.next().await, Some(Err(LogError::Truncated))));
    std::fs::write(&stdout, "the next action's").unwrap();
    let stored = async {
        loop {
            match rig.logs().read(&name, 0).await {
                Ok(bytes) => break read_until_cut(bytes).await,
                Err(_) => tokio::task::yield_now().await,
            }
        }
    };
    let stored = tokio::time::timeout(std::time::Duration::from_mins(1), stored).await;
    assert_eq!(stored.unwrap(), b"so far");
}

#[tokio::test]
async fn a_client_writes_resumes_and_ends_a_log_that_many_read() {
    let rig = Rig::start();
    let name = rig.logs().create(&InstanceName::default()).await.unwrap();
    let readers: Vec<_> = futures::future::join_all((0..20).map(|_| rig.logs().read(&name.log, 0)))
        .await
        .into_iter()
        .map(|reader| read_all(reader.unwrap()))
        .collect();
    let forged = LogWriteResource { log: name.log.clone(), token: name.token ^ 1 };
    let error = rig.logs().append(&forged, piece(0, "x", /* is_last */ false)).await.unwrap_err();
    assert!(matches!(error, LogError::Unknown));
    rig.logs().append(&name, piece(0, "one ", /* is_last */ false)).await.unwrap();
    let error = rig.logs().append(&name, piece(0, "one ", /* is_last */ false)).await.unwrap_err();
    assert!(matches!(error, LogError::WrongOffset { committed: 4 }));
    let written = rig.logs().write_status(&name).await.unwrap();
    assert_eq!(written, LogWriteStatus { committed: 4, has_ended: false });
    let written = rig.logs().append(&name, piece(4, "two", /* is_last */ true)).await.unwrap();
    assert_eq!(written, LogWriteStatus { committed: 7, has_ended: true });
    for reader in futures::future::join_all(readers).await {
        assert_eq!(reader.unwrap(), b"one two");
    }
    let error = rig.logs().append(&name, piece(7, "x", /* is_last */ false)).await.unwrap_err();
    assert!(matches!(error, LogError::Ended));
    assert_eq!(rig.logs().write_status(&name).await.unwrap(), written);
    assert_eq!(read_all(rig.logs().read(&name.log, 4).await.unwrap()).await.unwrap(), b"two");
    let digest = Digest::of(Function::Sha256, b"one two");
    let cas = rig.instances.get(&InstanceName::default()).cas;
    assert_eq!(cas.get_bytes(digest, 100).await.unwrap(), "one two");
}

fn piece(offset: u64, data: &'static str, is_last: bool) -> LogPiece {
    LogPiece { offset, data: data.into(), is_last }
}

/// A client that disconnects mid-call leaks no quota and no file.
#[test]
fn cancelled_calls_release_their_quota() {
    one_thread::run(async {
        let rig = Rig::start();
        let logs = rig.logs();
        let instance = InstanceName::default();
        let occupied = one_thread::occupy_thread();
        let mut creating = logs.create(&instance);
        assert!(futures::poll!(&mut creating).is_pending());
        drop((creating, occupied));
        // `taken()` is the quota in use: (open logs, their bytes).
        until(|| logs.quota.taken() == (0, 0) && file_count(&logs.folder) == 0).await;

        let log = logs.create(&InstanceName::default()).await.unwrap();
        let occupied = one_thread::occupy_thread();
        let mut appending = logs.append(&log, piece(5, "not here", /* is_last */ false));
        assert!(futures::poll!(&mut appending).is_pending());
        drop((appending, occupied));
        until(|| logs.quota.taken() == (1, 0)).await;
        logs.append(&log, piece(0, "here", /* is_last */ false)).await.unwrap();
        assert_eq!(logs.quota.taken(), (1, 4));
        logs.append(&log, piece(4, "", /* is_last */ true)).await.unwrap();
        until(|| logs.quota.taken() == (0, 0) && file_count(&logs.folder) == 0).await;
    });
}

/// Simulates a tiered CAS whose local cache takes the file and whose backing store then fails,
/// until `HAS_RECOVERED` is set.
#[derive(Debug)]
struct FailsAfterPut(Arc<dyn Cas>);

static HAS_RECOVERED: AtomicBool = AtomicBool::new(false);

impl fmt::Display for FailsAfterPut {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("halfway")
    }
}

#[dyn_async]
impl Cas for FailsAfterPut {
    async fn get(&self, digest: Digest, wanted: ReadOptions) -> Stored<Blob> {
        self.0.get(digest, wanted).await
    }

    async fn put(&self, digest: Digest, source: Source) -> Stored<()> {
        let fault = || {
            Error::unavailable("writing to the backing store", std::io::ErrorKind::NotFound.into())
        };
        if let SourceContent::File(file) = &source.content
            && !file.path().exists()
        {
            return Err(fault());
        }
        self.0.put(digest, source).await?;
        if HAS_RECOVERED.load(Ordering::Relaxed) { Ok(()) } else { Err(fault()) }
    }

    async fn find_missing(&self, digests: &[Digest]) -> Stored<Vec<Digest>> {
        self.0.find_missing(digests).await
    }
}

#[tokio::test]
async fn log_finishes_after_a_partial_store_failure() {
    let rig = Rig::start_with_cas(|cas| Arc::new(FailsAfterPut(cas)));
    let logs = rig.logs();
    let log = logs.create(&InstanceName::default()).await.unwrap();
    let failed = logs.append(&log, piece(0, "all of it", /* is_last */ true)).await;
    assert!(matches!(failed, Err(LogError::Storage(_))), "{failed:?}");
    assert_eq!(logs.quota.taken(), (1, 9));
    HAS_RECOVERED.store(true, Ordering::Relaxed);
    for (log, live) in logs.abandoned() {
        logs.finish(&log, &live).await.unwrap();
    }
    until(|| logs.quota.taken() == (0, 0)).await;
    assert_eq!(read_all(logs.read(&log.log, 0).await.unwrap()).await.unwrap(), b"all of it");
    assert!(logs.write_status(&log).await.unwrap().has_ended);
}

fn file_count(folder: &std::path::Path) -> usize {
    std::fs::read_dir(folder).unwrap().count()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn log_stays_readable_while_it_is_being_finished() {
    let rig = Rig::start();
    let readers = TaskGroup::new("readers");
    for _ in 0..200 {
        let name = rig.logs().create(&InstanceName::default()).await.unwrap();
        let (sender, mut reads) = tokio::sync::mpsc::channel(16);
        for pause in 0..16 {
            let logs = Arc::clone(rig.logs());
            let log = name.log.clone();
            let sender = sender.clone();
            readers.spawn("reader", async move {
                tokio::time::sleep(std::time::Duration::from_micros(100 * pause)).await;
                let read = async { read_all(logs.read(&log, 0).await?).await };
                sender.send(read.await).await.unwrap();
            });
        }
        drop(sender);
        let piece = LogPiece { offset: 0, data: "all".into(), is_last: true };
        rig.logs().append(&name, piece).await.unwrap();
        for _ in 0..16 {
            assert_eq!(reads.recv().await.unwrap().unwrap(), b"all");
        }
    }
}

/// Waits until the number of entries in node `a`'s journal satisfies `wanted`.
async fn until_journal_entries(journals: &Arc<dyn JournalStore>, wanted: impl Fn(usize) -> bool) {
    let host = bbb_reapi::LogHost::of_node("a");
    let wait = async {
        while !wanted(journals.list(host, 0).await.unwrap().len()) {
            tokio::time::sleep(std::time::Duration::from_millis(20)).await;
        }
    };
    tokio::time::timeout(std::time::Duration::from_secs(20), wait).await.unwrap();
}

/// Collects the bytes that precede `LogError::Truncated`.
async fn read_until_cut(mut bytes: LogBytes) -> Vec<u8> {
    let mut all = Vec::new();
    loop {
        match bytes.next().await {
            Some(Ok(piece)) => all.extend_from_slice(&piece),
            Some(Err(LogError::Truncated)) => return all,
            other => panic!("{other:?} after {} bytes", all.len()),
        }
    }
}

/// The number of an attempt that was granted now: 32 bits of Unix seconds, then 96 random bits.
fn new_attempt_number() -> u128 {
    let now = std::time::SystemTime::UNIX_EPOCH.elapsed().unwrap().as_secs();
    u128::from(now) << 96 | uuid::Uuid::new_v4().as_u128() >> 32
}

#[tokio::test]
async fn a_log_whose_node_died_is_read_from_its_journal() {
    let rig = Rig::start();
    let stdout = rig.file("stdout");
    let stderr = rig.file("stderr");
    let number = new_attempt_number();
    let actions = rig.logs().begin(&InstanceName::default(), number, stdout.clone(), stderr);
    let name = log(rig.logs().host(), number, bbb_reapi::Channel::Stdout);
    let mut file = std::fs::OpenOptions::new().append(true).open(&stdout).unwrap();
    let journals = rig.journals();
    file.write_all(b"one ").unwrap();
    until_journal_entries(&journals, |count| count == 1).await;
    file.write_all(b"two ").unwrap();
    until_journal_entries(&journals, |count| count == 2).await;

    // Read through another node, as if node `a` had died.
    let group = TaskGroup::new("other");
    let other = rig.start_logs("b", &group);
    assert_eq!(read_until_cut(other.read(&name, 0).await.unwrap()).await, b"one two ");
    assert_eq!(read_until_cut(other.read(&name, 6).await.unwrap()).await, b"o ");
    assert_eq!(read_until_cut(other.read(&name, 100).await.unwrap()).await, b"");
    let silent = log(rig.logs().host(), number, bbb_reapi::Channel::Stderr);
    assert!(matches!(other.read(&silent, 0).await, Err(LogError::Unknown)));
    let other_instance = LogResource { instance: "x".parse().unwrap(), ..name.clone() };
    assert!(matches!(other.read(&other_instance, 0).await, Err(LogError::Unknown)));
    // The journal is also used after node `a` restarts.
    let again = rig.start_logs("a", &group);
    assert_eq!(read_until_cut(again.read(&name, 0).await.unwrap()).await, b"one two ");
    drop(actions);
}

#[tokio::test]
async fn journal_keeps_up_with_verbose_logs_and_empties_when_they_end() {
    let rig = Rig::start();
    let stdout = rig.file("stdout");
    let stderr = rig.file("stderr");
    let number = new_attempt_number();
    let large_output = bbb_store::conformance::data(9 << 20);
    let actions =
        rig.logs().begin(&InstanceName::default(), number, stdout.clone(), stderr.clone());
    std::fs::write(&stdout, &large_output).unwrap();
    std::fs::write(&stderr, b"quiet").unwrap();
    let journals = rig.journals();
    // Each entry holds 1 MiB of stdout.
    until_journal_entries(&journals, |count| count == 9).await;
    let group = TaskGroup::new("other");
    let other = rig.start_logs("b", &group);
    let name = |channel| log(rig.logs().host(), number, channel);
    let stdout_name = name(bbb_reapi::Channel::Stdout);
    assert!(read_until_cut(other.read(&stdout_name, 0).await.unwrap()).await == large_output);
    let stderr_name = name(bbb_reapi::Channel::Stderr);
    assert_eq!(read_until_cut(other.read(&stderr_name, 0).await.unwrap()).await, b"quiet");

    let cas = rig.instances.get(&InstanceName::default()).cas;
    let [stdout, stderr] =
        [stdout, stderr].map(|path| HashedFile::hash(Function::Sha256, &path).unwrap());
    let digests = [stdout.digest(), stderr.digest()];
    cas.put(digests[0], stdout.into()).await.unwrap();
    cas.put(digests[1], stderr.into()).await.unwrap();
    actions.end(digests[0], digests[1]);
    until_journal_entries(&journals, |count| count == 0).await;
    assert!(read_all(other.read(&stdout_name, 0).await.unwrap()).await.unwrap() == large_output);
}

#[tokio::test]
async fn client_log_is_interrupted_by_shutdown_and_stays_readable() {
    let rig = Rig::start();
    let group = TaskGroup::new("a");
    let leaving = rig.start_logs("a", &group);
    let name = leaving.create(&InstanceName::default()).await.unwrap();
    let mut reader = leaving.read(&name.log, 0).await.unwrap();
    tokio::time::sleep(std::time::Duration::from_millis(100)).await;
    let piece = LogPiece { offset: 0, data: "so far".into(), is_last: false };
    leaving.append(&name, piece).await.unwrap();
    assert_eq!(reader.next().await.unwrap().unwrap(), "so far");
    group.shut_down(std::time::Duration::from_secs(5)).await;
    assert!(matches!(reader.next().await, Some(Err(LogError::ShuttingDown))));
    let read = rig.logs().read(&name.log, 0).await.unwrap();
    assert_eq!(read_until_cut(read).await, b"so far");
    assert!(matches!(
        rig.logs().append(&name, LogPiece { offset: 6, data: Bytes::new(), is_last: true }).await,
        Err(LogError::Unknown)
    ));
}

#[tokio::test(flavor = "multi_thread")]
async fn slow_and_fast_readers_finish_a_large_log_despite_eviction() {
    const BYTES: usize = 100 << 20;
    let rig = Rig::start();
    let stdout = rig.file("stdout");
    let stderr = rig.file("stderr");
    let number = new_attempt_number();
    let actions = rig.logs().begin(&InstanceName::default(), number, stdout.clone(), stderr);
    let name = log(rig.logs().host(), number, bbb_reapi::Channel::Stdout);
    let mut slow = rig.logs().read(&name, 0).await.unwrap();
    let quick = rig.logs().read(&name, 0).await.unwrap();
    let quick = async move {
        quick
            .try_fold(0, |sum, piece| async move {
                assert!(piece.len() <= 256 << 10);
                Ok::<_, LogError>(sum + piece.len())
            })
            .await
    };
    let write = {
        let path = stdout.clone();
        tokio::task::spawn_blocking(move || {
            let mut file = std::fs::OpenOptions::new().append(true).open(path).unwrap();
            (0..BYTES >> 20).for_each(|at| file.write_all(&[at as u8; 1 << 20]).unwrap());
        })
    };
    let end = async {
        write.await.unwrap();
        let hashed = HashedFile::hash(Function::Sha256, &stdout).unwrap();
        let digest = hashed.digest();
        rig.instances.get(&InstanceName::default()).cas.put(digest, hashed.into()).await.unwrap();
        actions.end(digest, Digest::empty(Function::Sha256));
        // Simulate eviction.
        for file in files_below(&rig.folder.path().join("store").join("cas")) {
            std::fs::remove_file(file).unwrap();
        }
    };
    let first = slow.next().await.unwrap().unwrap();
    // The fast reader finishes while the slow one is stalled.
    let (sum, ()) = tokio::join!(quick, end);
    assert_eq!(sum.unwrap(), BYTES);
    let mut read = first.len();
    while let Some(piece) = slow.next().await {
        let piece = piece.unwrap();
        assert!(piece.len() <= 256 << 10);
        assert_eq!(
            (piece[0], piece[piece.len() - 1]),
            ((read >> 20) as u8, ((read + piece.len() - 1) >> 20) as u8)
        );
        read += piece.len();
    }
    assert_eq!(read, BYTES);
}

fn files_below(folder: &std::path::Path) -> Vec<std::path::PathBuf> {
    let entries = std::fs::read_dir(folder).unwrap().map(|entry| entry.unwrap().path());
    entries.flat_map(|path| if path.is_dir() { files_below(&path) } else { vec![path] }).collect()
}
