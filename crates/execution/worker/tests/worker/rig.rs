//! The test rig: a worker with its own store and sandbox, and builders of actions for it.

use std::{
    collections::BTreeMap,
    fmt, io,
    path::{Path, PathBuf},
    sync::Arc,
    time::{Duration, SystemTime},
};

use bbb_digest::{Digest, Function, InstanceName};
use bbb_disk::{Disk, DiskSettings};
use bbb_dyn_async::dyn_async;
use bbb_lifecycle::TaskGroup;
use bbb_process_sandbox::{ProcessSandbox, Xcodes};
use bbb_reapi::{
    ToProto as _,
    proto::{protobuf, reapi},
};
use bbb_sandbox::{Config, LinuxSandbox, Mode, Sandbox};
use bbb_scheduler::{ActionKey, AttemptId, OperationId, Outcome, Submission, Task};
use bbb_store::{
    Blob, Cas, CasExt as _, Complete, Content, Encoding, Error, Instances, LocalFiles, PinnedBlob,
    ReadOptions, Result, Source, Stores, TreeCache, Trees,
};
pub(crate) use bbb_testing::until;
use bbb_worker::{Executor as _, LocalExecutor, NodeCoordinator, Settings, TaskReporter};
use prost::Message as _;

pub(crate) const FUNCTION: Function = Function::Sha256;

/// A running worker.
pub(crate) struct Rig {
    pub(crate) local: Arc<LocalExecutor>,
    pub(crate) stores: Stores,
    pub(crate) disk: Arc<Disk>,
    /// `None` for plain processes.
    pub(crate) launched: Option<Arc<LinuxSandbox>>,
    pub(crate) tasks: TaskGroup,
    folder: tempfile::TempDir,
}

/// The form in which the rig's store returns blobs.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Tier {
    /// As the disk tier does.
    Disk,
    /// As compressed streams, and as files that cannot be linked to.
    Remote,
}

/// A layer that gives every blob as a compressed stream.
#[derive(Debug)]
struct Remote(Arc<dyn Cas>);

#[dyn_async]
impl Cas for Remote {
    async fn get(&self, digest: Digest, range: ReadOptions) -> Result<Blob> {
        let blob = self.0.get(digest, range).await?;
        if !range.is_all() {
            return Ok(blob);
        }
        let size_bytes = blob.size_bytes;
        let bad = |error| Error::unavailable("encoding", error);
        let stream = bbb_store::zstd::encode(blob.into_stream(), bad);
        Ok(Blob { size_bytes, encoding: Encoding::Zstd, content: Content::Stream(stream) })
    }

    async fn put(&self, digest: Digest, source: Source) -> Result<()> {
        self.0.put(digest, source).await
    }

    async fn find_missing(&self, digests: &[Digest]) -> Result<Vec<Digest>> {
        self.0.find_missing(digests).await
    }
}

impl fmt::Display for Remote {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "remote({})", self.0)
    }
}

/// Files that are on another file system than the worker's folder, or not on this machine at all.
#[derive(Debug)]
struct Unlinkable(Arc<dyn LocalFiles>);

/// A file on another file system.
#[derive(Debug)]
struct Elsewhere;

#[dyn_async]
impl LocalFiles for Unlinkable {
    async fn pin(&self, digest: Digest, executable: bool) -> Result<Arc<dyn PinnedBlob>> {
        self.0.pin(digest, executable).await?;
        // About half of the blobs meet each of the two obstacles.
        match digest.hash()[0] % 2 {
            0 => Ok(Arc::new(Elsewhere)),
            _ => Err(Error::Missing(digest)),
        }
    }
}

impl PinnedBlob for Elsewhere {
    fn place_at(&self, _: &Path) -> Result<()> {
        Err(Error::unavailable("linking", io::ErrorKind::CrossesDevices.into()))
    }
}

impl fmt::Display for Unlinkable {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "unlinkable({})", self.0)
    }
}

/// An input tree that is being put together.
#[derive(Default, Clone)]
pub(crate) struct Tree {
    pub(crate) directory: reapi::Directory,
    below: BTreeMap<String, Tree>,
    blobs: Vec<Vec<u8>>,
}

/// The result of an action.
pub(crate) struct Done {
    pub(crate) response: reapi::ExecuteResponse,
    pub(crate) action: Digest,
}

impl Done {
    pub(crate) fn result(&self) -> &reapi::ActionResult {
        self.response.result.as_ref().unwrap()
    }

    /// The gRPC code of the response's status, not the command's exit code.
    pub(crate) fn code(&self) -> i32 {
        self.response.status.as_ref().unwrap().code
    }

    /// Those of a failed action.
    pub(crate) fn circumstances(&self) -> String {
        let metadata = &self.result().execution_metadata.as_ref().unwrap().auxiliary_metadata[0];
        let mut texts = prost_types::Struct::decode(&*metadata.value).unwrap();
        match texts.fields.remove("circumstances").and_then(|it| it.kind) {
            Some(prost_types::value::Kind::StringValue(text)) => text,
            other => panic!("{other:?}"),
        }
    }

    pub(crate) fn error(&self) -> &str {
        &self.response.status.as_ref().unwrap().message
    }
}

impl Tree {
    pub(crate) fn node(name: &str, content: &[u8]) -> reapi::FileNode {
        reapi::FileNode {
            name: name.into(),
            digest: Some(Digest::of(FUNCTION, content).to_proto()),
            ..reapi::FileNode::default()
        }
    }

    pub(crate) fn file(mut self, name: &str, content: &[u8]) -> Self {
        self.directory.files.push(Self::node(name, content));
        self.blobs.push(content.to_vec());
        self
    }

    pub(crate) fn executable(self, name: &str, content: &[u8]) -> Self {
        self.with(content, reapi::FileNode { is_executable: true, ..Self::node(name, content) })
    }

    pub(crate) fn with(mut self, content: &[u8], node: reapi::FileNode) -> Self {
        self.directory.files.push(node);
        self.blobs.push(content.to_vec());
        self
    }

    pub(crate) fn symlink(mut self, name: &str, target: &str) -> Self {
        let name = name.into();
        let target = target.into();
        let node = reapi::SymlinkNode { name, target, ..reapi::SymlinkNode::default() };
        self.directory.symlinks.push(node);
        self
    }

    /// Removes the entry `name`.
    pub(crate) fn without(mut self, name: &str) -> Self {
        self.directory.files.retain(|node| node.name != name);
        self.directory.symlinks.retain(|node| node.name != name);
        self.below.remove(name);
        self
    }

    /// Adds or replaces the subdirectory `name`.
    pub(crate) fn below(mut self, name: &str, tree: Tree) -> Self {
        self.below.insert(name.into(), tree);
        self
    }
}

pub(crate) fn command(script: &str, outputs: &[&str]) -> reapi::Command {
    reapi::Command {
        arguments: ["/bin/sh", "-c", script].map(str::to_owned).to_vec(),
        environment_variables: vec![reapi::command::EnvironmentVariable {
            name: "PATH".into(),
            value: "/usr/bin:/bin".into(),
        }],
        output_paths: outputs.iter().map(|path| (*path).to_owned()).collect(),
        ..reapi::Command::default()
    }
}

impl Rig {
    pub(crate) async fn new(mode: Mode) -> Self {
        Self::with(mode, |_| {}).await
    }

    /// A rig whose worker has other settings.
    pub(crate) async fn with(mode: Mode, change: impl FnOnce(&mut Settings)) -> Self {
        Self::over(mode, Tier::Disk, change).await
    }

    /// A rig whose store gives its blobs in another form.
    pub(crate) async fn over(mode: Mode, tier: Tier, change: impl FnOnce(&mut Settings)) -> Self {
        Self::start(mode, tier, change).await.unwrap()
    }

    /// Like [`Self::plain`], and the worker may hard-link inputs.
    pub(crate) async fn without_overlays() -> Self {
        Self::plain(|settings| settings.hard_link_inputs = true).await
    }

    /// A rig with namespaces but without overlays.
    pub(crate) async fn plain(change: impl FnOnce(&mut Settings)) -> Self {
        let mut config = Config::new(PathBuf::new());
        config.mode = Mode::Namespaces;
        config.overlays = false;
        Self::build(Some(config), 4 << 30, Tier::Disk, change).await.unwrap()
    }

    /// A rig, unless its worker refuses its settings.
    pub(crate) async fn start(
        mode: Mode,
        tier: Tier,
        change: impl FnOnce(&mut Settings),
    ) -> io::Result<Self> {
        let mut config = Config::new(PathBuf::new());
        config.mode = mode;
        Self::build(Some(config), 4 << 30, tier, change).await
    }

    /// A rig whose store is limited to `limit_bytes`.
    pub(crate) async fn within(
        limit_bytes: u64,
        mode: Mode,
        change: impl FnOnce(&mut Settings),
    ) -> Self {
        let mut config = Config::new(PathBuf::new());
        config.mode = mode;
        Self::build(Some(config), limit_bytes, Tier::Disk, change).await.unwrap()
    }

    /// A rig with the portable sandbox. It finds Xcode in the rig's folder.
    pub(crate) async fn of_processes(
        limit_bytes: u64,
        tier: Tier,
        change: impl FnOnce(&mut Settings),
    ) -> Self {
        Self::build(None, limit_bytes, tier, change).await.unwrap()
    }

    /// The same, with the default settings.
    pub(crate) async fn portable() -> Self {
        Self::of_processes(4 << 30, Tier::Disk, |_| {}).await
    }

    async fn build(
        config: Option<Config>,
        limit_bytes: u64,
        tier: Tier,
        change: impl FnOnce(&mut Settings),
    ) -> io::Result<Self> {
        let folder = tempfile::tempdir().unwrap();
        let tasks = TaskGroup::new("test");
        let disk = DiskSettings::new(folder.path().join("store"), limit_bytes);
        let disk = Disk::open(disk, &tasks).unwrap();
        let cache = Arc::new(TreeCache::new(16 << 20));
        let build = {
            let disk = Arc::clone(&disk);
            move |name: &InstanceName| {
                let cas: Arc<dyn Cas> = match tier {
                    Tier::Disk => disk.cas(name),
                    Tier::Remote => Arc::new(Remote(disk.cas(name))),
                };
                let trees = Trees::new(name.clone(), Arc::clone(&cas), Arc::clone(&cache));
                let trees = Arc::new(trees);
                let results = disk.action_cache(name);
                let complete = Complete::new(results, Arc::clone(&cas), Arc::clone(&trees));
                Stores { cas, action_cache: Arc::new(complete), records: disk.records(name), trees }
            }
        };
        let instances = Arc::new(Instances::new(build));
        let stores = instances.get(&InstanceName::default());
        let mut launched = None;
        let sandbox: Arc<dyn Sandbox> = if let Some(mut config) = config {
            config.folders = vec![disk.scratch()];
            config.launcher = Some(env!("CARGO_BIN_EXE_bbb-worker-launcher").into());
            Arc::clone(launched.insert(Arc::new(bbb_sandbox::start(config).await.unwrap()))) as _
        } else {
            Arc::new(ProcessSandbox::new(Xcodes::new(folder.path().into(), "xcrun".into())))
        };
        let mut settings = Settings::new("worker-1", disk.scratch().join("actions"));
        // Use overlays even for small trees and shell scripts, as compilers do.
        if sandbox.features().capabilities.isolates_files {
            settings.plain_bytes = 0;
        }
        settings.copied_files = 0;
        // Without reuse, a test can see that cleanup has finished.
        settings.spare_folders = 0;
        change(&mut settings);
        let links = Arc::clone(&disk);
        let member = NodeCoordinator {
            files: Some(Box::new(move |instance| match tier {
                Tier::Disk => links.local_files(instance),
                Tier::Remote => Arc::new(Unlinkable(links.local_files(instance))),
            })),
            ..NodeCoordinator::new(&settings.worker, instances)
        };
        let local = LocalExecutor::new(settings, Arc::new(member), sandbox, &tasks)?;
        let local = local.with_disk_accounting(disk.external_entries(), &tasks);
        let local = Arc::new(local.with_tree_cache(disk.external_entries(), &tasks)?);
        Ok(Rig { local, stores, disk, launched, tasks, folder })
    }

    /// A rig that gives all its scripts plain folders from the pool.
    pub(crate) async fn pooling() -> Self {
        Self::with(Mode::Namespaces, |settings| settings.plain_bytes = u64::MAX).await
    }

    /// One rig for each kind of sandbox and of exec root.
    pub(crate) async fn all() -> [Self; 5] {
        let copying = Self::with(Mode::Namespaces, |settings| settings.copied_files = 8).await;
        [
            Self::new(Mode::Namespaces).await,
            copying,
            Self::pooling().await,
            Self::new(Mode::None).await,
            Self::portable().await,
        ]
    }

    /// The sandbox of a rig that has a launcher.
    pub(crate) fn sandbox(&self) -> &LinuxSandbox {
        self.launched.as_ref().unwrap()
    }

    pub(crate) fn path(&self) -> &Path {
        self.folder.path()
    }

    /// The folders of actions that are there now.
    pub(crate) fn folders(&self) -> Vec<PathBuf> {
        let folders = std::fs::read_dir(self.disk.scratch().join("actions")).unwrap();
        folders
            .map(|entry| entry.unwrap().path())
            .filter(|path| !path.ends_with("kept") && !path.ends_with("trees"))
            .collect()
    }

    /// How many bases and deltas there are.
    pub(crate) fn trees(&self) -> usize {
        std::fs::read_dir(self.disk.scratch().join("actions/trees")).unwrap().count()
    }

    /// Waits until nothing of any action is left.
    pub(crate) async fn wait_until_clean(&self) {
        until(|| self.folders().is_empty()).await;
    }

    pub(crate) async fn put(&self, content: impl Into<Vec<u8>>) -> Digest {
        let content = content.into();
        let digest = Digest::of(FUNCTION, &content);
        self.stores.cas.put(digest, content.into()).await.unwrap();
        digest
    }

    pub(crate) async fn get(&self, digest: Option<&reapi::Digest>) -> Vec<u8> {
        let digest = bbb_reapi::digest(FUNCTION, digest.unwrap()).unwrap();
        self.stores.cas.get_bytes(digest, 1 << 30).await.unwrap().to_vec()
    }

    pub(crate) async fn stdout(&self, done: &Done) -> String {
        String::from_utf8(self.get(done.result().stdout_digest.as_ref()).await).unwrap()
    }

    pub(crate) async fn stderr(&self, done: &Done) -> String {
        String::from_utf8(self.get(done.result().stderr_digest.as_ref()).await).unwrap()
    }

    /// Stores a tree and returns the digest of its root.
    pub(crate) async fn put_tree(&self, tree: Tree) -> Digest {
        let mut directory = tree.directory;
        for blob in tree.blobs {
            self.put(blob).await;
        }
        for (name, below) in tree.below {
            let digest = Some(Box::pin(self.put_tree(below)).await.to_proto());
            directory.directories.push(reapi::DirectoryNode { name, digest });
        }
        self.put(directory.encode_to_vec()).await
    }

    /// Stores all that an action consists of.
    pub(crate) async fn action(
        &self,
        tree: Tree,
        command: &reapi::Command,
        change: impl FnOnce(&mut reapi::Action),
    ) -> Digest {
        let input_root = self.put_tree(tree).await;
        let command = self.put(command.encode_to_vec()).await;
        let mut action = reapi::Action {
            command_digest: Some(command.to_proto()),
            input_root_digest: Some(input_root.to_proto()),
            ..reapi::Action::default()
        };
        change(&mut action);
        self.put(action.encode_to_vec()).await
    }

    pub(crate) fn task(&self, action: Digest) -> Task {
        Task {
            operation: OperationId(u128::from(action.hash()[0])),
            submission: Submission {
                timeout: Duration::from_secs(60),
                ..Submission::of(ActionKey::new(InstanceName::default(), action))
            },
            queued_at: SystemTime::now(),
            attempt: 1,
            attempt_id: AttemptId(u128::from(action.hash()[0])),
        }
    }

    pub(crate) async fn execute(&self, task: Task) -> Done {
        let action = task.submission.key.action;
        match self.local.execute(task, TaskReporter::to(|_| {})).await {
            Outcome::Decided(bytes) => {
                Done { response: reapi::ExecuteResponse::decode(bytes).unwrap(), action }
            }
            Outcome::Failed(reason) => panic!("the worker failed: {reason}"),
        }
    }

    /// Runs a command over a tree.
    pub(crate) async fn run(&self, tree: Tree, command: &reapi::Command) -> Done {
        let action = self.action(tree, command, |_| {}).await;
        self.execute(self.task(action)).await
    }

    pub(crate) async fn is_cached(&self, done: &Done) -> bool {
        self.stores.action_cache.get(done.action).await.unwrap().is_some()
    }

    /// Runs a script that must succeed over a tree, and returns its stdout.
    pub(crate) async fn stdout_of(&self, tree: Tree, script: &str) -> String {
        let done = self.run(tree, &command(script, &[])).await;
        assert_eq!(done.code(), 0, "{}", done.error());
        let stderr = self.stderr(&done).await;
        assert_eq!(done.result().exit_code, 0, "{stderr}");
        self.stdout(&done).await
    }
}

pub(crate) fn platform(name: &str, value: &str) -> Option<reapi::Platform> {
    let property = reapi::platform::Property { name: name.into(), value: value.into() };
    Some(reapi::Platform { properties: vec![property] })
}

/// The time so many seconds after the Unix epoch.
pub(crate) fn at(seconds: i64) -> Option<protobuf::Timestamp> {
    Some(protobuf::Timestamp { seconds, nanos: 0 })
}
