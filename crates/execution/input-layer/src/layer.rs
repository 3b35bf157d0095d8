//! [`Layer`]: the FUSE layer of one execution. The sandbox mounts it (`requests.rs`), and the
//! worker serves its reads and collects its read set ([`InputLayer`]).
//!
//! A layer is never used for a second execution: the kernel caches lookups, and would not repeat
//! them.

use std::sync::{Arc, Mutex};

use bbb_dyn_async::dyn_async;
use bbb_staging::{Error, StagedInputs};
use bbb_sync::lock;
use bbb_worker::{InputLayer, ObservedReads, PreparedAction};

use crate::{inodes::InodeTable, read_queue::ReadQueue};

pub(crate) struct Layer {
    pub(crate) inodes: Mutex<InodeTable>,
    pub(crate) read_queue: ReadQueue,
}

impl Layer {
    pub(crate) fn above(prepared: &PreparedAction) -> Self {
        let inodes = Mutex::new(InodeTable::new(prepared.loaded.tree(), prepared.inputs.root()));
        Self { inodes, read_queue: ReadQueue::new() }
    }
}

#[dyn_async]
impl InputLayer for Layer {
    async fn serve_reads(&self, inputs: &Arc<StagedInputs>) -> Error {
        self.read_queue.run(inputs).await
    }

    fn finish(&self) -> ObservedReads {
        ObservedReads { reads: lock(&self.inodes).take_reads(), waited: self.read_queue.waited() }
    }
}
