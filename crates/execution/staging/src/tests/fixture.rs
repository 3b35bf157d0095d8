//! A store with a pool of layers, and ways to see what an overlay would show.

use std::{
    fs, io,
    path::{Path, PathBuf},
    sync::Arc,
};

use bbb_digest::{Digest, Function, InstanceName};
use bbb_disk::{Disk, DiskSettings, input_mtime};
use bbb_lifecycle::TaskGroup;
use bbb_reapi::NodeProperties;
use bbb_sandbox_api::{ExecRoot, ExecRootView, FileKind};
use bbb_store::{Stores, TreeCache, Trees};
pub(super) use bbb_testing::until;
use tempfile::TempDir;

use crate::{
    ActionSpace, BlobSources, InputTimes, InputTree, LayerBudget, OverlayFolders, Sharing,
    StagedInputs, Staging, StagingChoice, StagingRequest, test_trees::NodeSpec,
};

pub(super) struct Fixture {
    pub(super) staging: Staging,
    pub(super) disk: Arc<Disk>,
    _tasks: TaskGroup,
    folder: TempDir,
}

impl Fixture {
    pub(super) fn new(limit_bytes: u64) -> Self {
        Self::with_memory(limit_bytes, 16 << 20)
    }

    /// Its folder of layers begins with a leftover, which [`Self::layer_count`] counts while it
    /// stays.
    pub(super) fn with_memory(limit_bytes: u64, memory_bytes: u64) -> Self {
        Self::in_folder(tempfile::tempdir().unwrap(), limit_bytes, memory_bytes)
    }

    pub(super) fn in_folder(folder: TempDir, limit_bytes: u64, memory_bytes: u64) -> Self {
        let tasks = TaskGroup::new("test");
        let disk = Disk::open(DiskSettings::new(folder.path().join("store"), limit_bytes), &tasks)
            .unwrap();
        let layers = disk.scratch().join("trees");
        fs::create_dir_all(layers.join("1/tree")).unwrap();
        let mut staging = Staging::new(StagingChoice::OVERLAYS);
        let budget = LayerBudget { disk_bytes: limit_bytes / 100 * 45, memory_bytes };
        staging.share_layers(layers, disk.external_entries(), budget, &tasks).unwrap();
        Self { staging, disk, _tasks: tasks, folder }
    }

    /// Stores the files of `tree`.
    pub(super) async fn request(&self, tree: &NodeSpec) -> StagingRequest {
        let instance = InstanceName::default();
        let cas = self.disk.cas(&instance);
        let mut pending = vec![tree];
        while let Some(node) = pending.pop() {
            match node {
                NodeSpec::Directory { nodes, .. } => pending.extend(nodes.values()),
                NodeSpec::File { content, .. } => {
                    let digest = Digest::of(Function::Sha256, content.as_bytes());
                    cas.put(digest, content.clone().into_bytes().into()).await.unwrap();
                }
                NodeSpec::Symlink { .. } => {}
            }
        }
        let trees =
            Trees::new(instance.clone(), Arc::clone(&cas), Arc::new(TreeCache::new(1 << 20)));
        let stores = Stores {
            cas,
            action_cache: self.disk.action_cache(&instance),
            records: self.disk.records(&instance),
            trees: Arc::new(trees),
        };
        let files = Some(self.disk.local_files(&instance));
        StagingRequest {
            tree: InputTree::new(tree.build().await).unwrap(),
            directories: Vec::new(),
            outputs: Vec::new(),
            sharing: Sharing::AtOnce,
            times: InputTimes::CONSTANT,
            prefetch: None,
            sources: BlobSources { instance, stores, files, concurrency: 4 },
            space: Arc::new(tempfile::tempdir_in(&self.folder).unwrap()),
        }
    }

    /// Stages `tree`, and checks the result.
    pub(super) async fn stage(&self, tree: &NodeSpec) -> Arc<StagedInputs> {
        let (inputs, _) = self.staging.stage(self.request(tree).await).await.unwrap();
        assert_eq!(shown(&inputs), *tree);
        inputs
    }

    pub(super) fn layer_count(&self) -> usize {
        fs::read_dir(self.disk.scratch().join("trees")).unwrap().count()
    }
}

impl ActionSpace for TempDir {
    fn make_plain(&self) -> io::Result<PathBuf> {
        let root = self.path().join("root");
        fs::create_dir(&root).map(|()| root)
    }

    fn make_overlay(&self) -> io::Result<OverlayFolders> {
        let [upper, work, order] = ["upper", "work", "order"].map(|name| self.path().join(name));
        [&upper, &work, &order].into_iter().try_for_each(fs::create_dir)?;
        Ok(OverlayFolders { upper, work, order })
    }

    fn downloads(&self) -> PathBuf {
        self.path().join("downloads")
    }
}

pub(super) fn layers(inputs: &StagedInputs) -> Vec<PathBuf> {
    let ExecRoot::Overlay { lowers, .. } = inputs.exec_root() else {
        panic!("{:?}", inputs.exec_root())
    };
    lowers.clone()
}

pub(super) fn host_path(inputs: &StagedInputs, path: &str) -> PathBuf {
    let view = ExecRootView::new(inputs.exec_root(), "/".as_ref());
    view.look_up(path.as_ref()).unwrap().unwrap().origin.path().to_owned()
}

/// The tree that a command would see.
pub(super) fn shown(inputs: &StagedInputs) -> NodeSpec {
    read(&ExecRootView::new(inputs.exec_root(), "/".as_ref()), "".as_ref())
}

fn read(view: &ExecRootView, path: &Path) -> NodeSpec {
    let entry = view.look_up(path).unwrap().unwrap();
    let mtime = Some(entry.modified).filter(|time| *time != input_mtime());
    let properties = NodeProperties { mtime, unix_mode: None };
    match entry.kind {
        FileKind::File => {
            let content = fs::read_to_string(entry.origin.path()).unwrap();
            NodeSpec::File { content, is_executable: entry.mode != 0o644, properties }
        }
        FileKind::Link(target) => {
            NodeSpec::Symlink { target: target.into_string().unwrap(), properties }
        }
        _ => {
            let names = view.list(path).unwrap().unwrap().into_iter().map(|(name, _)| name);
            let nodes = names.map(|it| (it.display().to_string(), read(view, &path.join(it))));
            NodeSpec::Directory { nodes: nodes.collect(), properties }
        }
    }
}
