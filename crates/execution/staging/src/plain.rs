//! Stages a plain folder: of new copies, of hard links, or of entries from the pool.

use std::{io, sync::Arc};

use bbb_reads::SubtreeEntry;
use bbb_sandbox_api::ExecRoot;

use crate::{
    changes::Handover,
    decoy::Decoy,
    error::{DELETED_BY_ANOTHER_PROGRAM, Error, blocking},
    input_tree::InputTree,
    inputs::StagedInputs,
    layout::{FileCreation, make_directories},
    node::join,
    os,
    plan::Plan,
    pool::{FolderPlan, LayerGuard},
    request::StagingRequest,
    times::InputTimes,
    tools::ToolInodeCache,
    tree_writer::TreeWriter,
};

/// Where the entries of a plain folder come from. By default, all are new copies.
#[derive(Default)]
pub(crate) struct PlainFolder {
    /// Set if files are hard links into the store: the user that must own them.
    pub(crate) link_owner: Option<u32>,
    pub(crate) tools: Option<Arc<ToolInodeCache>>,
    pub(crate) pooled: Option<FolderPlan>,
    /// An overlay whose upper layer is to be the folder. Entries that only this layer has can be
    /// linked and renamed like any file.
    pub(crate) below: Option<Arc<StagedInputs>>,
}

impl PlainFolder {
    pub(crate) async fn stage(
        mut self,
        request: StagingRequest,
    ) -> Result<(Arc<StagedInputs>, u64), Error> {
        let tools = self.tools.take();
        let tree = request.tree.clone();
        // Links and clones cannot fill an existing file, and a declared mode may deny access. Then
        // files are created with their content, and directories get their modes and times last.
        let is_finished_late = self.link_owner.is_some()
            || tools.is_some()
            || os::CLONES_BY_NAME
            || tree.totals().has_unreadable_entries;
        let creation = if is_finished_late {
            FileCreation::WithContent
        } else {
            FileCreation::WithDirectories
        };
        let (unwritten, inputs, plan, mut writer, decoy) = blocking(move || {
            let (inputs, plan, mut writer, mut decoy) = self.lay_out(request, creation)?;
            if !is_finished_late {
                decoy.take().map_or(Ok(()), |decoy| decoy.finish(&plan))?;
                plan.finish_directories(&mut writer)?;
            }
            Ok((inputs.unwritten(None), inputs, plan, writer, decoy))
        })
        .await?;
        if let Some(loan) = &inputs.loan {
            loan.guard.count_in_store().await;
        }
        let fetched_bytes = match tools {
            Some(tools) => tools.fill(&inputs, unwritten).await?,
            None => inputs.fill(unwritten).await?,
        };
        if !is_finished_late && inputs.loan.is_none() && !inputs.has_decoy() {
            return Ok((inputs, fetched_bytes));
        }
        blocking(move || {
            if let Some(decoy) = decoy {
                decoy.imitate_links(&plan)?;
                decoy.finish(&plan)?;
            }
            if let Some(loan) = &inputs.loan {
                let handover =
                    hand_over(&plan, &tree, inputs.times, &mut writer).map_err(Error::of_root)?;
                loan.handover.get_or_init(|| handover);
            } else if is_finished_late {
                plan.finish_directories(&mut writer)?;
            }
            // A job may have passed the unfinished decoy, which would put the blame on the command.
            if inputs.has_decoy() && inputs.is_incomplete(&inputs.top) {
                return Err(Error::Unable(DELETED_BY_ANOTHER_PROGRAM.into()));
            }
            Ok((inputs, fetched_bytes))
        })
        .await
    }

    fn lay_out(
        self,
        mut request: StagingRequest,
        file_creation: FileCreation,
    ) -> Result<(Arc<StagedInputs>, Plan, TreeWriter, Option<Decoy>), Error> {
        let Self { link_owner, pooled, below, .. } = self;
        // Hard links need pins. Pins also tell what was downloaded, which matters for a large tree.
        request.sources.files.take_if(|_| link_owner.is_none() && pooled.is_none());
        let FolderPlan { plan, loan, donors } = pooled.unwrap_or_else(|| FolderPlan {
            plan: Plan::new(
                &request.tree,
                /* base */ None,
                /* take_spare */ &mut |_| None,
            ),
            loan: None,
            donors: Vec::new(),
        });
        let (exec_root, decoy) = if let Some(overlay) = &below {
            (overlay.exec_root.clone(), None)
        } else {
            let folder = request.space.make_plain().map_err(Error::of_root)?;
            let decoy =
                request.with_decoy.then(|| Decoy::make(&folder, &plan, &request)).transpose()?;
            (ExecRoot::Plain(decoy.as_ref().map_or(folder, |it| it.original.clone())), decoy)
        };
        let StagingRequest { tree, directories, times, sources, space, .. } = request;
        let (ExecRoot::Plain(folder) | ExecRoot::Overlay { upper: folder, .. }) = &exec_root;
        let mut writer = TreeWriter::open(folder).map_err(Error::of_root)?.with_times(times);
        plan.lay_out(&mut writer, file_creation)
            .inspect_err(|_| donors.iter().for_each(LayerGuard::retire))?;
        make_directories(&mut writer, &tree, &directories).map_err(Error::of_root)?;
        let inputs = StagedInputs {
            root: Arc::clone(plan.root()),
            top: folder.as_path().into(),
            exec_root,
            delta: None,
            base: None,
            loan,
            below,
            directories,
            decoy: decoy.as_ref().map(|it| it.path.clone()),
            file_creation,
            times,
            link_owner,
            sources,
            space,
        };
        Ok((Arc::new(inputs), plan, writer, decoy))
    }
}

/// Finishes a pooled folder, whose entries may have the times of other actions.
fn hand_over(
    plan: &Plan,
    tree: &InputTree,
    times: InputTimes,
    writer: &mut TreeWriter,
) -> io::Result<Handover> {
    plan.record_inodes(writer)?;
    let mut pending =
        Vec::from_iter((times != InputTimes::Constant).then(|| (String::new(), &**tree)));
    while let Some((path, tree)) = pending.pop() {
        SubtreeEntry::all_of(tree)
            .try_for_each(|(name, entry)| writer.set_time(&path, name, entry))?;
        pending
            .extend(tree.children().map(|(node, below)| (join(&path, node.name.as_str()), below)));
    }
    Handover::now(writer.directory("")?)
}
