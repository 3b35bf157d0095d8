//! Finds what a command has run with besides its inputs: the worker's tools, and the image behind a
//! tag. The result records both, and is served only while they last.

use std::{path::PathBuf, sync::Arc};

use bbb_inventory::{CHECK_EVERY, Leader, Reporter, ToolRecorder, Versions};
use bbb_platform::names::OS_FAMILY;
use bbb_sandbox_api::Sandbox;
use bbb_scheduler::{Platform, WorkerOffer};
use bbb_store::MadeWith;

use crate::{error::Error, settings::Settings, stage::prepared::PreparedAction};

/// The pools in which the tools of a worker with these properties count.
pub fn served_pools(offered: &Platform) -> Vec<String> {
    // A Mac gets no action that names neither its system nor its pool.
    let default = if offered.satisfies((OS_FAMILY, "macos")) { "(macOS)" } else { "" };
    let name = |pool: &str| if pool.is_empty() { default } else { pool }.to_owned();
    offered.served_pools().map(name).collect()
}

/// The reporter of the tools of the worker with `offer`, whose commands see `folders`. Its recorder
/// belongs in [`Settings::tools`].
pub fn tool_reporter(
    offer: &WorkerOffer,
    sandbox: Arc<dyn Sandbox>,
    folders: Vec<PathBuf>,
    leader: Arc<dyn Leader>,
) -> Reporter {
    let versions = Versions::new(&offer.sandbox_flags, &offer.tools, folders);
    Reporter {
        recorder: ToolRecorder::new(sandbox, versions),
        leader,
        worker: offer.name.clone(),
        pools: served_pools(&offer.platform),
        check_every: CHECK_EVERY,
    }
}

impl PreparedAction {
    /// Call this just before the command starts.
    pub(crate) async fn begin_tool_use(&mut self, settings: &Settings) -> Result<(), Error> {
        let has_own_image = self.loaded.options.image.is_some();
        if let Some(recorder) = settings.tools.as_ref().filter(|_| !has_own_image) {
            let begun = recorder.begin(/* is_on_host */ self.image.is_none()).await;
            let begun = begun.map_err(|error| Error::fault("run the command", error))?;
            self.tool_use = Some(Arc::new(begun));
        }
        Ok(())
    }

    /// Call this after the command has ended.
    pub(crate) async fn made_with(&self) -> MadeWith {
        let tag = self.image.as_ref().and_then(|image| image.tag.clone());
        let Some(tool_use) = &self.tool_use else {
            return MadeWith { tag, ..MadeWith::default() };
        };
        let stamp = tool_use.finish().await;
        let pool = self.task().submission.requirement.pools().next().unwrap_or_default().to_owned();
        MadeWith { toolset: stamp.toolset, tools: stamp.tools, pool, tag }
    }
}
