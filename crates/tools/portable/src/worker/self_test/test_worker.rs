//! The worker of `--self_test`. It turns a shell script into a REAPI action and runs it with the
//! real executor, on a temporary store and without a cluster.

use std::{
    path::Path,
    sync::Arc,
    time::{Duration, SystemTime},
};

use anyhow::{Context as _, bail, ensure};
use bbb_digest::{Digest, Function, InstanceName};
use bbb_disk::{Disk, DiskSettings};
use bbb_lifecycle::TaskGroup;
use bbb_process_sandbox::{ProcessSandbox, Xcodes};
use bbb_reapi::{ToProto as _, proto::reapi, status::Code};
use bbb_scheduler::{ActionKey, AttemptId, OperationId, Outcome, Submission, Task};
use bbb_store::{CasExt as _, Instances, Stores, TreeCache, Trees};
use bbb_worker::{Executor as _, LocalExecutor, NodeCoordinator, StagingMethod, TaskReporter};
use prost::Message as _;
use tempfile::TempDir;

use crate::worker::{TASK_GRACE, settings};

const FUNCTION: Function = Function::Sha256;
const STORE_BYTES: u64 = 1 << 30;
const TREE_CACHE_BYTES: u64 = 1 << 20;
const MAX_TEXT_BYTES: u64 = 16 << 20;

pub(super) struct TestWorker {
    local: LocalExecutor,
    stores: Stores,
    disk: Arc<Disk>,
    tasks: TaskGroup,
    temporary: TempDir,
}

/// A shell script with its files.
pub(super) struct Action<'a> {
    pub(super) script: &'a str,
    /// Names and contents, sorted.
    pub(super) inputs: &'a [(&'a str, &'a [u8])],
    /// Sorted.
    pub(super) outputs: &'a [&'a str],
    /// Asks for the SDK for macOS of this version, as Bazel does.
    pub(super) xcode: Option<&'a str>,
    pub(super) timeout: Duration,
}

/// The response to an action. Its streams are trimmed.
pub(super) struct ActionOutcome {
    pub(super) result: reapi::ActionResult,
    pub(super) stdout: String,
    pub(super) stderr: String,
    pub(super) has_timed_out: bool,
    pub(super) is_cached: bool,
}

impl<'a> Action<'a> {
    pub(super) fn of(script: &'a str) -> Self {
        Self { script, inputs: &[], outputs: &[], xcode: None, timeout: super::TOTAL_TIMEOUT }
    }
}

impl ActionOutcome {
    /// The stdout of a command that has succeeded.
    pub(super) fn success(&self) -> anyhow::Result<&str> {
        let code = self.result.exit_code;
        ensure!(
            code == 0 && !self.has_timed_out,
            "the command failed with code {code}: {}",
            self.stderr
        );
        Ok(&self.stdout)
    }
}

impl TestWorker {
    pub(super) fn start(xcodes: Xcodes) -> anyhow::Result<Self> {
        let temporary = TempDir::with_prefix("bbb-")?;
        let tasks = TaskGroup::new("self-test");
        let disk = Disk::open(DiskSettings::new(temporary.path(), STORE_BYTES), &tasks)?;
        let cache = Arc::new(TreeCache::new(TREE_CACHE_BYTES));
        let store = Arc::clone(&disk);
        let instances = Arc::new(Instances::new(move |name| {
            let cas = store.cas(name);
            let trees = Arc::new(Trees::new(name.clone(), Arc::clone(&cas), Arc::clone(&cache)));
            Stores {
                cas,
                action_cache: store.action_cache(name),
                records: store.records(name),
                trees,
            }
        }));
        let stores = instances.get(&InstanceName::default());
        let sandbox = Arc::new(ProcessSandbox::new(xcodes));
        let local = LocalExecutor::new(
            settings("self-test", &disk)?,
            Arc::new(NodeCoordinator::new("self-test", instances)),
            sandbox,
            &tasks,
        )?
        .with_disk_accounting(disk.external_entries(), &tasks);
        Ok(Self { local, stores, disk, tasks, temporary })
    }

    /// Closes and removes the store.
    pub(super) async fn stop(self) -> anyhow::Result<()> {
        drop(self.local);
        self.tasks.shut_down(TASK_GRACE).await;
        self.disk.close().await.context("cannot close the temporary store")?;
        self.temporary.close().context("cannot remove the temporary store")
    }

    pub(super) fn folder(&self) -> &Path {
        self.disk.dir()
    }

    /// Says how inputs are staged.
    pub(super) fn staging(&self) -> String {
        let is_cloned = self.local.staging_choice().best() == StagingMethod::Reflinks;
        format!("each action has its own {}", if is_cloned { "clones" } else { "copies" })
    }

    /// Fails on a fault of the worker, and on a status other than a timeout.
    pub(super) async fn run(&self, action: &Action<'_>) -> anyhow::Result<ActionOutcome> {
        let digest = self.store(action).await?;
        let id = u128::from(bbb_sync::random());
        let key = ActionKey::new(InstanceName::default(), digest);
        let task = Task {
            operation: OperationId(id),
            submission: Submission { timeout: action.timeout, ..Submission::of(key) },
            queued_at: SystemTime::now(),
            attempt: 1,
            attempt_id: AttemptId(id),
        };
        let response = match self.local.execute(task, TaskReporter::to(drop)).await {
            Outcome::Decided(bytes) => reapi::ExecuteResponse::decode(bytes)?,
            Outcome::Failed(reason) => bail!(reason),
        };
        let status = response.status.unwrap_or_default();
        let has_timed_out = status.code == Code::DeadlineExceeded as i32;
        ensure!(status.code == Code::Ok as i32 || has_timed_out, status.message);
        let result = response.result.unwrap_or_default();
        Ok(ActionOutcome {
            stdout: self.text(result.stdout_digest.as_ref()).await?,
            stderr: self.text(result.stderr_digest.as_ref()).await?,
            result,
            has_timed_out,
            is_cached: self.stores.action_cache.get(digest).await?.is_some(),
        })
    }

    /// The trimmed content of a blob.
    pub(super) async fn text(&self, digest: Option<&reapi::Digest>) -> anyhow::Result<String> {
        let digest = bbb_reapi::digest(FUNCTION, digest.context("the result lacks a digest")?)?;
        let bytes = self.stores.cas.get_bytes(digest, MAX_TEXT_BYTES).await?;
        Ok(String::from_utf8_lossy(&bytes).trim().to_owned())
    }

    async fn store(&self, action: &Action<'_>) -> anyhow::Result<Digest> {
        let mut root = reapi::Directory::default();
        for (name, content) in action.inputs {
            let digest = Some(self.put(content.to_vec()).await?.to_proto());
            root.files.push(reapi::FileNode { name: (*name).into(), digest, ..Default::default() });
        }
        let variables = (action.xcode.into_iter())
            .flat_map(|version| {
                [("APPLE_SDK_PLATFORM", "MacOSX"), ("XCODE_VERSION_OVERRIDE", version)]
            })
            .map(|(name, value)| reapi::command::EnvironmentVariable {
                name: name.into(),
                value: value.into(),
            });
        let command = reapi::Command {
            arguments: ["/bin/sh", "-c", action.script].map(Into::into).to_vec(),
            environment_variables: variables.collect(),
            output_paths: action.outputs.iter().map(|path| (*path).into()).collect(),
            ..Default::default()
        };
        let action = reapi::Action {
            command_digest: Some(self.put(command.encode_to_vec()).await?.to_proto()),
            input_root_digest: Some(self.put(root.encode_to_vec()).await?.to_proto()),
            ..Default::default()
        };
        self.put(action.encode_to_vec()).await
    }

    async fn put(&self, content: Vec<u8>) -> anyhow::Result<Digest> {
        let digest = Digest::of(FUNCTION, &content);
        self.stores.cas.put(digest, content.into()).await?;
        Ok(digest)
    }
}
