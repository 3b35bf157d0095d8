//! [`Layer`]: the state of one run, which the thread of its FUSE session and the task of its action share.
//!
//! A layer is never used for a second run: the kernel caches lookups, and would not repeat them.

use std::{
    fmt, io,
    os::fd::OwnedFd,
    sync::{Arc, Mutex},
};

use async_trait::async_trait;
use bbb_sandbox_api::TopLayer;
use bbb_staging::{Error, Inputs};
use bbb_sync::lock;
use bbb_worker::{InputLayer, Observed, Prepared};

use crate::{
    fetching::Fetching,
    nodes::Nodes,
    requests::{Requests, spawn_session},
};

pub(crate) struct Layer {
    pub(crate) nodes: Mutex<Nodes>,
    pub(crate) fetching: Fetching,
}

impl Layer {
    pub(crate) fn above(prepared: &Prepared) -> Self {
        let nodes = Mutex::new(Nodes::new(prepared.loaded.tree(), prepared.inputs.root()));
        Self { nodes, fetching: Fetching::new() }
    }
}

impl fmt::Debug for Layer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Layer")
    }
}

impl TopLayer for Layer {
    fn serve(self: Arc<Self>, device: OwnedFd) -> io::Result<()> {
        spawn_session(Requests(self), device)
    }
}

#[async_trait]
impl InputLayer for Layer {
    async fn answer_reads(&self, inputs: &Arc<Inputs>) -> Error {
        self.fetching.run(inputs).await
    }

    fn finish(&self) -> Observed {
        Observed { reads: lock(&self.nodes).take_reads(), waited: self.fetching.waited() }
    }
}
