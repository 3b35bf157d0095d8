//! Stages a plain folder: of new copies, of hard links, or of entries from the pool.

use std::{io, sync::Arc};

use bbb_reads::SubtreeEntry;
use bbb_reapi::OutputPath;
use bbb_sandbox_api::ExecRoot;

use crate::{
    changes::Handover,
    error::{Error, blocking},
    input_tree::InputTree,
    inputs::StagedInputs,
    layout::FileCreation,
    node::{join, split},
    os,
    plan::Plan,
    pool::{FolderPlan, LayerGuard, Loan},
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
        let (unwritten, inputs, plan, mut writer) = blocking(move || {
            let (inputs, plan, mut writer) = self.lay_out(request, creation)?;
            if !is_finished_late {
                plan.finish_directories(&mut writer)?;
            }
            Ok((inputs.unwritten(None), inputs, plan, writer))
        })
        .await?;
        if let Some(loan) = &inputs.loan {
            loan.guard.count_in_store().await;
        }
        let fetched_bytes = match tools {
            Some(tools) => tools.fill(&inputs, unwritten).await?,
            None => inputs.fill(unwritten).await?,
        };
        if !is_finished_late && !inputs.loan.as_ref().is_some_and(Loan::may_return) {
            return Ok((inputs, fetched_bytes));
        }
        blocking(move || {
            if let Some(loan) = &inputs.loan {
                let handover =
                    hand_over(&plan, &tree, inputs.times, &mut writer).map_err(Error::of_root)?;
                loan.handover.get_or_init(|| handover);
            } else {
                plan.finish_directories(&mut writer)?;
            }
            Ok((inputs, fetched_bytes))
        })
        .await
    }

    fn lay_out(
        self,
        request: StagingRequest,
        file_creation: FileCreation,
    ) -> Result<(Arc<StagedInputs>, Plan, TreeWriter), Error> {
        let Self { link_owner, pooled, below, .. } = self;
        let StagingRequest { tree, directories, times, mut sources, space, .. } = request;
        // Hard links need pins. Pins also tell what was downloaded, which matters for a large tree.
        sources.files.take_if(|_| link_owner.is_none() && pooled.is_none());
        let exec_root = match &below {
            Some(overlay) => overlay.exec_root.clone(),
            None => ExecRoot::Plain(space.make_plain().map_err(Error::of_root)?),
        };
        let (ExecRoot::Plain(folder) | ExecRoot::Overlay { upper: folder, .. }) = &exec_root;
        let mut writer = TreeWriter::open(folder).map_err(Error::of_root)?.with_times(times);
        let FolderPlan { plan, loan, donors } = pooled.unwrap_or_else(|| FolderPlan {
            plan: Plan::new(&tree, /* base */ None, /* take_spare */ &mut |_, _, _| None),
            loan: None,
            donors: Vec::new(),
        });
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
            file_creation,
            times,
            link_owner,
            sources,
            space,
        };
        Ok((Arc::new(inputs), plan, writer))
    }
}

/// Finishes a pooled folder, whose entries may have the time of another action.
fn hand_over(
    plan: &Plan,
    tree: &InputTree,
    times: InputTimes,
    writer: &mut TreeWriter,
) -> io::Result<Handover> {
    plan.record_inodes(writer)?;
    let mut pending =
        Vec::from_iter(times.if_shareable().is_none().then(|| (String::new(), &**tree)));
    while let Some((path, tree)) = pending.pop() {
        SubtreeEntry::all_of(tree)
            .try_for_each(|(name, entry)| writer.set_time(&path, name, entry))?;
        pending
            .extend(tree.children().map(|(node, below)| (join(&path, node.name.as_str()), below)));
    }
    Handover::now(writer.directory("")?)
}

/// Makes those of `directories` that are no inputs, with the mode and time of inputs.
fn make_directories(
    writer: &mut TreeWriter,
    tree: &InputTree,
    directories: &[OutputPath],
) -> io::Result<()> {
    let new: Vec<_> = directories.iter().filter(|path| tree.at(path).is_none()).collect();
    for (parent, name) in new.iter().map(|path| split(path.as_str())) {
        match writer.make_directory(parent, name) {
            // Where case is ignored, an output may spell an input directory differently.
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {}
            made => made?,
        }
    }
    new.iter().try_for_each(|path| writer.finish_directory(path.as_str(), /* input */ None))
}
