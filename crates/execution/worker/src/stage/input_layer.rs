//! [`InputLayer`]: a FUSE file system above the staged inputs that sees every lookup (`--reuse`)
//! and may fetch files on demand (`--lazy_inputs`). `bbb-input-layer` implements it.

use std::{sync::Arc, time::Duration};

use bbb_dyn_async::dyn_async;
use bbb_reads::ReadSet;
use bbb_sandbox_api::TopLayer;
use bbb_staging::StagedInputs;

/// The top overlay layer of one execution.
#[dyn_async]
pub trait InputLayer: TopLayer {
    /// Serves reads of lazy inputs while the command runs. Returns only if that fails.
    async fn serve_reads(&self, inputs: &Arc<StagedInputs>) -> bbb_staging::Error;

    /// Returns the observed reads. Called once, after all processes of the command have ended.
    fn finish(&self) -> ObservedReads;
}

/// The reads that an [`InputLayer`] has observed.
#[derive(Debug)]
pub struct ObservedReads {
    /// All paths that the command has looked at.
    pub reads: ReadSet,
    /// How long its reads have waited, in sum.
    pub waited: Duration,
}
