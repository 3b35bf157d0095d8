//! Tests of the disk tier as a whole.

mod crash;
mod damage;
mod deletions;
mod eviction;
mod external;
mod full;
mod links;
mod results;
mod shrinking;
mod trees;

use std::{assert_matches, fs, os::unix::fs::PermissionsExt as _, time::Duration};

use bbb_digest::Function;
use bbb_store::{CasExt as _, Content, ReadOptions, conformance};
use bbb_testing::until;
use bytes::Bytes;
use tempfile::TempDir;

use super::*;

/// A store that can be closed and opened again in its folder.
struct Store {
    disk: Arc<Disk>,
    group: TaskGroup,
}

impl Store {
    /// Begins a blob that can be read while it is written.
    async fn begin_growing_blob(
        &self,
        instance: &InstanceName,
        digest: Digest,
    ) -> Result<Box<dyn bbb_store::GrowingBlob>> {
        let cache = Arc::clone(&self.disk).local_cache(instance);
        cache.begin_blob(digest, bbb_store::checked::Hashing::Needed).await
    }

    fn open(dir: &Path, limit_bytes: u64) -> Self {
        let settings = DiskSettings::new(dir, limit_bytes);
        Self::open_with(DiskSettings { scrub_bytes_per_second: 0, ..settings })
    }

    fn open_with(settings: DiskSettings) -> Self {
        let group = TaskGroup::new("disk");
        // A blocking task of a killed store may still hold the folder's lock.
        let deadline = std::time::Instant::now() + Duration::from_mins(1);
        loop {
            match Disk::open(settings.clone(), &group) {
                Err(OpenError::InUse(_)) if std::time::Instant::now() < deadline => {
                    std::thread::yield_now();
                }
                opened => return Self { disk: opened.unwrap(), group },
            }
        }
    }

    /// Opens a store without background eviction, so that it can be filled exactly to its limit.
    fn open_to_be_filled(dir: &Path, limit_bytes: u64) -> Self {
        let group = TaskGroup::new("disk");
        let settings = DiskSettings::new(dir, limit_bytes);
        let settings = DiskSettings { scrub_bytes_per_second: 0, ..settings };
        let (disk, last) = Disk::open_without_tasks(settings).unwrap();
        group.spawn(
            "load, scan and scrub",
            Arc::clone(&disk).load_scan_and_scrub(last, group.stop()),
        );
        Self { disk, group }
    }

    fn cas(&self) -> Arc<dyn Cas> {
        self.disk.cas(&InstanceName::default())
    }

    fn results(&self) -> Arc<dyn ActionCache> {
        self.disk.action_cache(&InstanceName::default())
    }

    /// Stores a new blob of `len` random bytes.
    async fn put(&self, len: usize) -> Digest {
        let bytes = conformance::data(len);
        let digest = Digest::of(Function::Sha256, &bytes);
        self.cas().put(digest, bytes.into()).await.unwrap();
        digest
    }

    async fn is_present(&self, digest: Digest) -> bool {
        self.cas().find_missing(&[digest]).await.unwrap().is_empty()
    }

    /// Reads a blob. Returns false if it is missing, and panics on wrong bytes or a fault.
    async fn is_readable(&self, digest: Digest) -> bool {
        match self.cas().get_bytes(digest, u64::MAX).await {
            Ok(bytes) => {
                assert_eq!(
                    Digest::of(digest.function(), &bytes),
                    digest,
                    "wrong bytes were served"
                );
                true
            }
            Err(Error::Missing(missing)) => {
                assert_eq!(missing, digest);
                false
            }
            Err(error) => panic!("{error}"),
        }
    }

    /// The file of an entry in the default instance, whose folder is `%`.
    fn path(&self, kind: FileKind, digest: Digest) -> PathBuf {
        self.disk.layout.entry("%", kind, digest)
    }

    /// Waits until the index covers all files in the folder.
    async fn until_index_complete(&self) {
        until(|| self.disk.is_index_complete()).await;
    }

    /// Stops without closing the store, as if the process was killed.
    async fn kill(self) {
        assert_eq!(self.group.shut_down(Duration::from_secs(60)).await, 0);
    }

    async fn close(self) {
        assert_eq!(self.group.shut_down(Duration::from_secs(60)).await, 0);
        self.disk.close().await.unwrap();
    }
}

/// Simulates a reboot.
fn pretend_another_boot(dir: &Path) {
    let path = dir.join("STATE");
    let state = fs::read_to_string(&path).unwrap();
    let boot = state.lines().find(|line| line.starts_with("boot ")).unwrap();
    fs::write(&path, state.replace(boot, "boot another")).unwrap();
}

/// Changes a file's bytes but neither its size nor its times.
fn corrupt_keeping_metadata(path: &Path) {
    let before = fs::metadata(path).unwrap();
    fs::set_permissions(path, fs::Permissions::from_mode(0o644)).unwrap();
    let mut bytes = fs::read(path).unwrap();
    bytes[0] ^= 1;
    fs::write(path, bytes).unwrap();
    fs::File::options()
        .write(true)
        .open(path)
        .unwrap()
        .set_modified(before.modified().unwrap())
        .unwrap();
    fs::set_permissions(path, before.permissions()).unwrap();
}

fn temporary_files(store: &Store) -> usize {
    let folders = fs::read_dir(store.disk.layout.tmp()).unwrap();
    folders.map(|folder| fs::read_dir(folder.unwrap().path()).unwrap().count()).sum()
}

/// A tiny blob, the largest that is returned as bytes, and one that is returned as a file.
const LENS: [usize; 3] = [100, 64 << 10, 2 << 20];

#[tokio::test(flavor = "multi_thread")]
async fn conforms() {
    let dir = TempDir::new().unwrap();
    let store = Store::open(dir.path(), 1 << 30);
    conformance::cas(store.cas()).await;
    conformance::action_cache(store.results()).await;
    let [one, other] = ["one", "one%log"].map(|name| store.disk.records(&name.parse().unwrap()));
    conformance::records(&*one, &*other).await;
    let names = ["", "a", "a/b", "a%2Fb"].map(|name| name.parse::<InstanceName>().unwrap());
    let stores = names.map(|name| (store.disk.cas(&name), store.disk.action_cache(&name)));
    for (at, one) in stores.iter().enumerate() {
        for other in stores.iter().skip(at + 1) {
            conformance::isolation(one.clone(), other.clone()).await;
        }
    }
    assert_eq!(temporary_files(&store), 0);
    store.close().await;
}

#[tokio::test]
async fn a_written_blob_replaces_a_stray_file_with_or_without_a_temporary_name() {
    for allows_unnamed in [true, false] {
        let dir = TempDir::new().unwrap();
        let settings = DiskSettings::new(dir.path(), 1 << 30);
        let (mut disk, _) = Disk::open_without_tasks(settings).unwrap();
        Arc::get_mut(&mut disk).unwrap().can_link_unnamed &= allows_unnamed;
        let target = dir.path().join("cas/new/folders/blob");
        for content in ["first", "second"] {
            let temporary = file::TempFile::of_blob(&disk, &[content.into()]).unwrap();
            assert_eq!(temporary.path().exists(), !disk.can_link_unnamed);
            temporary.put_in_place(&target).unwrap();
            assert_eq!(fs::read_to_string(&target).unwrap(), content);
            assert!(file::is_sealed(
                &target.metadata().unwrap(),
                content.len() as u64,
                disk.seal_mtime
            ));
            assert!(!temporary.path().exists());
        }
    }
}

#[tokio::test]
async fn an_instance_costs_nothing_before_it_is_written_to() {
    let dir = TempDir::new().unwrap();
    let store = Store::open(dir.path(), 1 << 30);
    store.until_index_complete().await;
    let digest = Digest::of(Function::Sha256, b"x");
    for number in 0..100 {
        let name = format!("made/up/{number}").parse().unwrap();
        assert_eq!(store.disk.cas(&name).find_missing(&[digest]).await.unwrap(), [digest]);
        assert!(store.disk.action_cache(&name).get(digest).await.unwrap().is_none());
        assert!(store.disk.cas(&name).get(digest, ReadOptions::ALL).await.is_err());
    }
    assert!(store.disk.instance_folders.all().is_empty());
    assert!(!dir.path().join("cas").exists() && !dir.path().join("ac").exists());
}

#[tokio::test]
async fn folder_cannot_be_opened_twice() {
    let dir = TempDir::new().unwrap();
    let store = Store::open(dir.path(), 1 << 30);
    let second = Disk::open(DiskSettings::new(dir.path(), 1), &TaskGroup::new("second"));
    assert_matches!(second, Err(OpenError::InUse(_)));
    store.close().await;
    Store::open(dir.path(), 1 << 30);
}

#[tokio::test]
async fn hidden_entries_of_a_home_folder_are_accepted_and_left_alone() {
    let home = TempDir::new().unwrap();
    fs::create_dir(home.path().join(".aws")).unwrap();
    let profile = home.path().join(".aws/config");
    fs::write(&profile, "[default]").unwrap();
    for _ in 0..2 {
        Store::open(home.path(), 1 << 30).close().await;
    }
    assert_eq!(fs::read_to_string(profile).unwrap(), "[default]");
}

#[tokio::test]
async fn a_folder_of_another_version_or_program_is_refused() {
    let dir = TempDir::new().unwrap();
    Store::open(dir.path(), 1 << 30).close().await;
    fs::write(dir.path().join("VERSION"), "buildbuildbuild store 2\n").unwrap();
    let open = |dir: &Path| {
        let opened = Disk::open(DiskSettings::new(dir, 1), &TaskGroup::new("other"));
        opened.expect_err("the folder is not ours").to_string()
    };
    let message = open(dir.path());
    assert!(
        message.contains("store 2") && message.contains(dir.path().to_str().unwrap()),
        "{message}"
    );

    let home = TempDir::new().unwrap();
    fs::write(home.path().join("diary"), "dear").unwrap();
    let message = open(home.path());
    assert!(message.contains("diary"), "{message}");
    assert_eq!(fs::read_dir(home.path()).unwrap().count(), 1, "something was left there");
}

#[tokio::test]
async fn opens_a_folder_whose_first_start_was_interrupted() {
    let dir = TempDir::new().unwrap();
    for name in ["LOCK", "VERSION.new"] {
        fs::write(dir.path().join(name), "").unwrap();
    }
    Store::open(dir.path(), 1 << 30).close().await;
    assert!(dir.path().join("VERSION").exists());
}

#[tokio::test(flavor = "multi_thread")]
async fn scratch_is_empty_at_start_whatever_was_left_there() {
    let dir = TempDir::new().unwrap();
    let store = Store::open(dir.path(), 1 << 30);
    let left = store.disk.scratch().join("exec/root");
    fs::create_dir_all(&left).unwrap();
    fs::write(left.join("output"), "x").unwrap();
    fs::set_permissions(&left, fs::Permissions::from_mode(0o555)).unwrap();
    store.kill().await;
    let store = Store::open(dir.path(), 1 << 30);
    assert_eq!(fs::read_dir(store.disk.scratch()).unwrap().count(), 0);
    until(|| fs::read_dir(store.disk.layout.trash()).unwrap().count() == 0).await;
}

#[test]
fn emptying_the_trash_continues_after_an_error() {
    let dir = TempDir::new().unwrap();
    let layout = Layout::new(dir.path().to_owned());
    for name in 0..20 {
        fs::create_dir_all(layout.trash().join(name.to_string()).join("exec")).unwrap();
    }
    // Removing this fails, because the trash is expected to hold only folders.
    fs::write(layout.trash().join("file"), "").unwrap();
    assert!(state::empty_trash(&layout).is_err());
    assert_eq!(fs::read_dir(layout.trash()).unwrap().count(), 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn damage_is_noticed_at_the_next_read() {
    let dir = TempDir::new().unwrap();
    let settings = DiskSettings::new(dir.path(), 1 << 30);
    // Without memory, so that small blobs are read from their files.
    let settings = DiskSettings { memory_bytes: 0, scrub_bytes_per_second: 0, ..settings };
    let store = Store::open_with(settings);
    let mut damaged = 0;
    for len in LENS {
        let damages: [fn(&Path); 4] = [
            |path| fs::write(path, "other").unwrap(),
            |path| {
                let mut bytes = fs::read(path).unwrap();
                bytes[0] ^= 1;
                fs::write(path, bytes).unwrap();
            },
            |path| fs::File::options().append(true).open(path).unwrap().set_len(1).unwrap(),
            |path| {
                fs::remove_file(path).unwrap();
                std::os::unix::fs::symlink("/etc/passwd", path).unwrap();
            },
        ];
        for damage in damages {
            let digest = store.put(len).await;
            let path = store.path(FileKind::Blob, digest);
            fs::set_permissions(&path, fs::Permissions::from_mode(0o644)).unwrap();
            damage(&path);
            damaged += 1;
            assert!(!store.is_readable(digest).await, "{len} bytes");
            assert!(!store.is_present(digest).await);
            assert!(fs::symlink_metadata(&path).is_err());
            assert_eq!(store.disk.stats().damaged, damaged);
        }
        let digest = store.put(len).await;
        fs::remove_file(store.path(FileKind::Blob, digest)).unwrap();
        assert!(!store.is_readable(digest).await);
        assert!(!store.is_present(digest).await);
        // A new modification time with unchanged content.
        let digest = store.put(len).await;
        let file = fs::File::open(store.path(FileKind::Blob, digest)).unwrap();
        file.set_modified(std::time::SystemTime::now()).unwrap();
        assert!(store.is_readable(digest).await);
        assert!(file::is_sealed(&file.metadata().unwrap(), len as u64, store.disk.seal_mtime));
    }
    assert_eq!(
        store.disk.stats().taken_bytes,
        // Of each length, only the blob with the new modification time is left.
        LENS.map(|len| index::size_on_disk(len as u64)).iter().sum::<u64>()
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_damaged_result_is_dropped() {
    let dir = TempDir::new().unwrap();
    let settings = DiskSettings { memory_bytes: 0, ..DiskSettings::new(dir.path(), 1 << 30) };
    let store = Store::open_with(settings);
    let action = Digest::of(Function::Sha256, b"action");
    store.results().put(action, ActionResult::default()).await.unwrap();
    assert!(store.results().get(action).await.unwrap().is_some());
    corrupt_keeping_metadata(&store.path(FileKind::Result, action));
    assert!(store.results().get(action).await.unwrap().is_none());
    assert_eq!(store.disk.stats().damaged, 1);
    assert_eq!(store.disk.stats().results, 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn scrubber_finds_damage_that_metadata_does_not_show() {
    let dir = TempDir::new().unwrap();
    let settings = DiskSettings::new(dir.path(), 1 << 30);
    let store = Store::open(dir.path(), 1 << 30);
    let good = store.put(2 << 20).await;
    let bad = store.put(2 << 20).await;
    corrupt_keeping_metadata(&store.path(FileKind::Blob, bad));
    store.close().await;
    let store = Store::open_with(DiskSettings { scrub_bytes_per_second: 1 << 30, ..settings });
    until(|| store.disk.stats().damaged == 1).await;
    assert!(store.is_present(good).await);
    assert!(!store.is_present(bad).await);
    store.close().await;

    let store = Store::open(dir.path(), 1 << 30);
    let gone = store.put(100).await;
    fs::remove_file(store.path(FileKind::Blob, gone)).unwrap();
    let slots = store.disk.index().slots();
    for slot in 0..slots {
        store.disk.scrub_slot(slot, /* unverified_only */ false).await.unwrap();
    }
    assert!(!store.is_present(gone).await);
}

#[tokio::test(flavor = "multi_thread")]
async fn large_blob_is_returned_as_its_stored_file() {
    let dir = TempDir::new().unwrap();
    let store = Store::open(dir.path(), 1 << 30);
    let digest = store.put(2 << 20).await;
    let range = ReadOptions::part(5, Some(10));
    let blob = store.cas().get(digest, range).await.unwrap();
    let Content::File(file) = blob.content else { panic!("{blob:?}") };
    let path = store.path(FileKind::Blob, digest);
    assert!(format!("{file:?}").contains(path.to_str().unwrap()), "{file:?}");
    assert_eq!(file.range, 5..15);
    assert_eq!(path.metadata().unwrap().permissions().mode() & 0o7777, 0o444);
}

#[tokio::test(flavor = "multi_thread")]
async fn scan_skips_foreign_files() {
    let dir = TempDir::new().unwrap();
    let store = Store::open(dir.path(), 1 << 30);
    let there = store.put(100).await;
    let folder = store.path(FileKind::Blob, there).parent().unwrap().parent().unwrap().to_owned();
    fs::write(folder.join("notes"), "").unwrap();
    store.kill().await;
    let store = Store::open(dir.path(), 1 << 30);
    store.until_index_complete().await;
    assert_eq!(store.disk.stats().blobs, 1);
    assert!(store.is_present(there).await);
}
