//! The fixture of these tests: a real cache, row archive and row index, filled by builds whose
//! nodes remember no earlier action.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::Duration;

use bbb_digest::{Digest, Function, InstanceName};
use bbb_disk::{Disk, DiskSettings};
use bbb_lifecycle::TaskGroup;
use bbb_reapi::{ToProto as _, proto::reapi};
use bbb_row_archive::{RowArchive, RowWriter};
use bbb_row_index::{IndexSettings, RowIndex};
use bbb_rows::{
    ActionRow, AnyRow, BuildStatus, InvocationRow, MissReason, Outcome, Recorder, Timestamp,
};
use bbb_store::{ActionResult, Instances, Source, Stores, TreeCache, Trees};
use object_store::memory::InMemory;
use prost::Message as _;
use tempfile::TempDir;

use super::project::{Checkout, Spawn, Step, steps};
use crate::request::hash;
use crate::{ComparedWith, Explainer, Sources};

pub(super) const MAX_WAIT: Duration = Duration::from_secs(120);

pub(super) struct Cluster {
    pub(super) row_writer: RowWriter,
    objects: Arc<InMemory>,
    instances: Arc<Instances>,
    /// The content of each cached action's output.
    cached: HashMap<Digest, String>,
    now: Timestamp,
    tasks: TaskGroup,
    folder: TempDir,
}

impl Cluster {
    pub(super) fn new() -> Self {
        let folder = tempfile::tempdir().unwrap();
        let tasks = TaskGroup::new("test");
        let disk =
            Disk::open(DiskSettings::new(folder.path().join("disk"), 1 << 30), &tasks).unwrap();
        let instances = Instances::new(move |name| {
            let cas = disk.cas(name);
            let trees =
                Arc::new(Trees::new(name.clone(), Arc::clone(&cas), Arc::new(TreeCache::new(0))));
            Stores {
                cas,
                action_cache: disk.action_cache(name),
                records: disk.records(name),
                trees,
            }
        });
        let objects = Arc::<InMemory>::default();
        Self {
            row_writer: RowWriter::new(
                RowArchive::new(Arc::clone(&objects) as _),
                Recorder::off(),
                usize::MAX,
            ),
            objects,
            instances: Arc::new(instances),
            cached: HashMap::new(),
            now: Timestamp(Timestamp::now().0 - 3_600_000_000),
            tasks,
            folder,
        }
    }

    /// The explainer of a node that has just started with an empty disk.
    pub(super) async fn node(&self) -> Explainer {
        let folder = tempfile::tempdir_in(self.folder.path()).unwrap().keep();
        let settings = IndexSettings { folder, max_bytes: u64::MAX };
        let index = RowIndex::start(
            RowArchive::new(Arc::clone(&self.objects) as _),
            &settings,
            &self.tasks,
        );
        index.sync().await.unwrap();
        let sources = Sources {
            index,
            builds: bbb_build_events::Builds::new(Arc::clone(&self.objects) as _, 0),
            instances: Arc::clone(&self.instances),
            redaction: Arc::default(),
        };
        Explainer::start(sources, &self.tasks)
    }

    pub(super) async fn sentences(&self, id: &str) -> Vec<String> {
        let misses = self.node().await.of_build(id, MAX_WAIT).await.unwrap();
        misses.sentences(ComparedWith::EarlierVersions).iter().map(ToString::to_string).collect()
    }

    pub(super) async fn first_run(&self, id: &str) -> ActionRow {
        let rows = self.node().await.sources().index.actions_of(id).await.unwrap();
        rows.into_iter().find(|row| row.outcome.ran()).unwrap()
    }

    /// Makes the next lookup of each action fail.
    pub(super) fn evict_results(&mut self) {
        self.cached.clear();
    }

    /// Requests the steps that are not up to date, and returns the id of the build.
    pub(super) async fn build(&mut self, checkout: &mut Checkout) -> String {
        let started = self.tick();
        let invocation = format!("build-{}", started.0);
        let spawns = checkout.spawns();
        let mut rows = Vec::new();
        for step in steps() {
            let spawn = &spawns[&step.output];
            if checkout.up_to_date.get(&step.output) != Some(spawn) {
                rows.extend(
                    self.request(&invocation, &step, spawn).await.into_iter().map(AnyRow::from),
                );
            }
        }
        checkout.up_to_date = spawns;
        rows.push(AnyRow::from(InvocationRow {
            ts: self.tick(),
            started,
            invocation: invocation.clone(),
            command: "build".into(),
            user_name: checkout.user.clone(),
            branch: checkout.branch.clone(),
            repo: checkout.repo.into(),
            workspace_folder: checkout.folder.into(),
            status: BuildStatus::Passed,
            ..InvocationRow::default()
        }));
        self.row_writer.append(rows).await;
        self.row_writer.flush().await.unwrap();
        invocation
    }

    /// The rows of a hit, or of a lookup and its run.
    async fn request(&mut self, invocation: &str, step: &Step, spawn: &Spawn) -> Vec<ActionRow> {
        let digest = self.put_action(step, spawn).await;
        let lookup = ActionRow {
            ts: self.tick(),
            node: format!("n{}", digest.hash()[0] % 2),
            invocation: invocation.into(),
            tool: "bazel".into(),
            target: format!("//:{}", step.output),
            mnemonic: step.mnemonic.into(),
            digest_function: "sha256".into(),
            action: format!("{}/{}", digest.hex(), digest.size_bytes()),
            outcome: Outcome::Miss,
            ..ActionRow::default()
        };
        let with_result = ActionRow {
            ts: self.tick(),
            shape: hash(&step.output) >> 1,
            output: step.output.clone(),
            output_bytes: spawn.content.len() as u64,
            exit_code: Some(0),
            ..lookup.clone()
        };
        let earlier = self.cached.insert(digest, spawn.content.clone());
        if earlier.as_ref() == Some(&spawn.content) {
            return vec![ActionRow { outcome: Outcome::Hit, ..with_result }];
        }
        let content = Some(self.put(spawn.content.clone().into()).await.to_proto());
        let output =
            reapi::OutputFile { path: step.output.clone(), digest: content, ..Default::default() };
        let result = ActionResult { output_files: vec![output], ..ActionResult::default() };
        self.stores().action_cache.put(digest, result).await.unwrap();
        let mut run =
            ActionRow { outcome: Outcome::Executed, miss_reason: MissReason::New, ..with_result };
        if earlier.is_some() {
            run.miss_reason = MissReason::Tools;
            run.changed_tool = "/usr/bin/cc".into();
        }
        vec![lookup, run]
    }

    async fn put_action(&self, step: &Step, spawn: &Spawn) -> Digest {
        let variable = |(name, value): (&String, &String)| reapi::command::EnvironmentVariable {
            name: name.clone(),
            value: value.clone(),
        };
        let command = reapi::Command {
            arguments: vec![step.mnemonic.into(), step.output.clone()],
            environment_variables: spawn.variables.iter().map(variable).collect(),
            output_paths: vec![step.output.clone()],
            ..Default::default()
        };
        let files = spawn.inputs.iter().map(|(path, content)| (&**path, &**content)).collect();
        let action = reapi::Action {
            command_digest: Some(self.put(command.encode_to_vec()).await.to_proto()),
            input_root_digest: Some(self.put_directory(files).await.to_proto()),
            ..Default::default()
        };
        self.put(action.encode_to_vec()).await
    }

    async fn put_directory(&self, files: BTreeMap<&str, &str>) -> Digest {
        let mut directory = reapi::Directory::default();
        let mut children = BTreeMap::<_, BTreeMap<_, _>>::new();
        for (path, content) in files {
            if let Some((child, rest)) = path.split_once('/') {
                children.entry(child).or_default().insert(rest, content);
            } else {
                let digest = Some(self.put(content.into()).await.to_proto());
                directory.files.push(reapi::FileNode {
                    name: path.into(),
                    digest,
                    ..Default::default()
                });
            }
        }
        for (name, files) in children {
            let digest = Some(Box::pin(self.put_directory(files)).await.to_proto());
            directory.directories.push(reapi::DirectoryNode { name: name.into(), digest });
        }
        self.put(directory.encode_to_vec()).await
    }

    async fn put(&self, data: Vec<u8>) -> Digest {
        let digest = Digest::of(Function::Sha256, &data);
        self.stores().cas.put(digest, Source::from(bytes::Bytes::from(data))).await.unwrap();
        digest
    }

    fn stores(&self) -> Stores {
        self.instances.get(&InstanceName::default())
    }

    fn tick(&mut self) -> Timestamp {
        self.now.0 += 1000;
        self.now
    }
}
