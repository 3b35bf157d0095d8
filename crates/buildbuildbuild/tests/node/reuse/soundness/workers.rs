//! Three workers on one store: a plain one, one that records, and one that also fetches lazily.

use std::{
    path::Path,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::{Duration, SystemTime},
};

use bbb_digest::{Digest, Function, InstanceName};
use bbb_disk::{Disk, DiskSettings};
use bbb_input_layer::{InputLayerCounts, LayerSettings, LayerStager};
use bbb_lifecycle::TaskGroup;
use bbb_reads::{CommandKey, ReadSet, ReadSetHistory, RecordedExecution};
use bbb_reapi::{
    ToProto as _,
    proto::{protobuf::Timestamp, reapi},
};
use bbb_scheduler::{ActionKey, AttemptId, OperationId, Outcome, Submission, Task};
use bbb_store::{Instances, Stores, Subtree};
use bbb_worker::{Executor, LocalExecutor, NodeCoordinator, Settings, TaskReporter};
use prost::Message as _;
use tempfile::TempDir;

use super::cases::{Case, Content, Input};
use crate::reuse::stores_on;

const FUNCTION: Function = Function::Sha256;

/// Makes every tree large enough for an overlay, and for lazy inputs.
const BALLAST_BYTES: usize = 5 << 20;

pub(super) struct Workers {
    stores: Stores,
    /// The plain, the recording and the lazy one.
    executors: [Box<dyn Executor>; 3],
    counts: Arc<InputLayerCounts>,
    ballast: reapi::Digest,
    operations: AtomicU64,
    _tasks: TaskGroup,
    _folder: TempDir,
}

/// The status of a run, and its result without the metadata.
pub(super) type RunResult = (i32, Option<reapi::ActionResult>);

pub(super) struct Recorded {
    pub(super) result: RunResult,
    pub(super) tree: Arc<Subtree>,
    pub(super) reads: ReadSet,
    command: CommandKey,
    run: RecordedExecution,
}

impl Recorded {
    pub(super) fn is_reusable(&self) -> bool {
        !self.run.fingerprint.is_empty()
    }

    pub(super) fn suits(&self, tree: &Arc<Subtree>) -> bool {
        self.reads.fingerprint(tree, self.command, "") == self.run.fingerprint
    }
}

impl Workers {
    pub(super) async fn start() -> Self {
        let folder = tempfile::tempdir().unwrap();
        let tasks = TaskGroup::new("test");
        let open = |name| {
            Disk::open(DiskSettings::new(folder.path().join(name), 4 << 30), &tasks).unwrap()
        };
        let disk = open("store");
        let stores = stores_on(&disk);
        let recording = LayerSettings { records: true, ..LayerSettings::default() };
        // This store stays empty, so all inputs seem to be far away.
        let lazy = LayerSettings { lazy: Some(open("empty") as _), ..recording.clone() };
        let counts = Arc::clone(&recording.counts);
        let start = async |name: &str, layers| {
            executor(&disk.scratch().join(name), &disk, stores.clone(), layers, &tasks).await
        };
        let executors = [
            start("plain", LayerSettings::default()).await,
            start("recording", recording).await,
            start("lazy", lazy).await,
        ];
        let ballast = put(&stores, vec![0; BALLAST_BYTES]).await.to_proto();
        Self {
            stores,
            executors,
            counts,
            ballast,
            operations: AtomicU64::new(0),
            _tasks: tasks,
            _folder: folder,
        }
    }

    pub(super) async fn run_plainly(&self, case: &Case) -> RunResult {
        self.run(&*self.executors[0], self.action(case).await).await
    }

    /// `None` if the action is invalid. A lazy one runs twice, the second time with what it has
    /// read staged.
    pub(super) async fn record(&self, case: &Case, is_lazy: bool) -> Option<Recorded> {
        let action = self.action(case).await;
        let command = CommandKey::of(&InstanceName::default(), FUNCTION, &action);
        let executor = &*self.executors[1 + usize::from(is_lazy)];
        let count = if is_lazy { &self.counts.lazy } else { &self.counts.eager };
        let before = count.load(Ordering::Relaxed);
        let result = self.run(executor, action.clone()).await;
        assert_eq!(result.1.as_ref()?.exit_code, 0, "{case:#?}");
        assert_eq!(count.load(Ordering::Relaxed), before + 1);
        if is_lazy {
            assert_eq!(self.run(executor, action).await, result, "{case:#?}");
        }
        let history =
            ReadSetHistory { stores: &self.stores, command, function: FUNCTION, scope: None };
        let run = history.executions().await.unwrap().remove(0);
        let reads = history.reads(&run).await.unwrap().unwrap();
        Some(Recorded { result, tree: self.tree(case).await, reads, command, run })
    }

    pub(super) async fn tree(&self, case: &Case) -> Arc<Subtree> {
        let mut root = self.directory(&case.root).await;
        let digest = Some(self.ballast.clone());
        root.files.push(reapi::FileNode { name: "weight".into(), digest, ..Default::default() });
        self.stores.trees.subtree(put(&self.stores, root.encode_to_vec()).await).await.unwrap()
    }

    async fn directory(&self, input: &Input) -> reapi::Directory {
        let Content::Directory(entries) = &input.content else { panic!("{input:?}") };
        let mut directory =
            reapi::Directory { node_properties: properties(input), ..Default::default() };
        for (name, entry) in entries {
            let name = (*name).to_owned();
            let node_properties = properties(entry);
            match entry.content.clone() {
                Content::File { text, is_executable } => {
                    let digest = Some(put(&self.stores, text.into()).await.to_proto());
                    directory.files.push(reapi::FileNode {
                        name,
                        digest,
                        is_executable,
                        node_properties,
                    });
                }
                Content::Symlink(target) => {
                    directory.symlinks.push(reapi::SymlinkNode { name, target, node_properties });
                }
                Content::Directory(_) => {
                    let below = Box::pin(self.directory(entry)).await.encode_to_vec();
                    let digest = Some(put(&self.stores, below).await.to_proto());
                    directory.directories.push(reapi::DirectoryNode { name, digest });
                }
            }
        }
        directory
    }

    async fn action(&self, case: &Case) -> Vec<u8> {
        let command = reapi::Command {
            arguments: ["/bin/sh", "-c", &case.script].map(str::to_owned).into(),
            output_paths: vec![case.output.clone()],
            ..Default::default()
        };
        let action = reapi::Action {
            command_digest: Some(put(&self.stores, command.encode_to_vec()).await.to_proto()),
            input_root_digest: Some(self.tree(case).await.digest().to_proto()),
            ..Default::default()
        };
        action.encode_to_vec()
    }

    async fn run(&self, executor: &dyn Executor, action: Vec<u8>) -> RunResult {
        let key = ActionKey::new(InstanceName::default(), put(&self.stores, action).await);
        let id = self.operations.fetch_add(1, Ordering::Relaxed).into();
        let task = Task {
            operation: OperationId(id),
            submission: Submission { timeout: Duration::from_secs(600), ..Submission::of(key) },
            queued_at: SystemTime::now(),
            attempt: 1,
            attempt_id: AttemptId(id),
        };
        let response = match executor.execute(task, TaskReporter::to(drop)).await {
            Outcome::Decided(bytes) => reapi::ExecuteResponse::decode(bytes).unwrap(),
            Outcome::Failed(reason) => panic!("{reason}"),
        };
        let result =
            response.result.map(|it| reapi::ActionResult { execution_metadata: None, ..it });
        (response.status.unwrap().code, result)
    }
}

async fn executor(
    folder: &Path,
    disk: &Arc<Disk>,
    stores: Stores,
    layers: LayerSettings,
    tasks: &TaskGroup,
) -> Box<dyn Executor> {
    let sandbox = bbb_sandbox::start(bbb_sandbox::Config {
        top_layers: true,
        launcher: Some(env!("CARGO_BIN_EXE_buildbuildbuild").into()),
        ..bbb_sandbox::Config::new(disk.scratch())
    });
    let files = Arc::clone(disk);
    let member = NodeCoordinator {
        files: Some(Box::new(move |instance| files.local_files(instance))),
        ..NodeCoordinator::new("worker", Arc::new(Instances::new(move |_| stores.clone())))
    };
    // As compilers, the scripts are recorded whatever they do to their inputs.
    let settings = Settings { plain_bytes: 0, ..Settings::new("worker", folder) };
    let local =
        LocalExecutor::new(settings, Arc::new(member), Arc::new(sandbox.await.unwrap()), tasks)
            .unwrap();
    let local = local.with_tree_cache(disk.external_entries(), tasks).unwrap();
    Box::new(local.wrap(|stager| LayerStager::new(stager, layers), |runner| runner))
}

async fn put(stores: &Stores, content: Vec<u8>) -> Digest {
    let digest = Digest::of(FUNCTION, &content);
    stores.cas.put(digest, content.into()).await.unwrap();
    digest
}

fn properties(input: &Input) -> Option<reapi::NodeProperties> {
    (input.mode.is_some() || input.mtime.is_some()).then(|| reapi::NodeProperties {
        mtime: input.mtime.map(|seconds| Timestamp { seconds, nanos: 0 }),
        unix_mode: input.mode.map(|value| bbb_reapi::proto::protobuf::UInt32Value { value }),
        ..Default::default()
    })
}
