//! Gives a call of `run --apply` the changes in its runner as outputs.

use std::{io::Write, sync::Arc};

use bbb_sandbox_api::ExecRoot;
use bbb_sync::lock;
use tokio::runtime::Handle;

use super::{
    call::{BusyRunner, Call},
    runner::copy_blob,
};
use crate::{
    error::{Error, blocking},
    run::persistent::root::changes::{ChangesTarget, are_wanted},
};

impl Call {
    /// Does nothing unless the caller has asked for the changes.
    pub(super) async fn copy_changes(&self, busy: &BusyRunner) -> Result<(), Error> {
        const WHAT: &str = "collect the changes for --apply";
        if !are_wanted(&self.tree) {
            return Ok(());
        }
        let (ExecRoot::Plain(root) | ExecRoot::Overlay { upper: root, .. }) =
            self.prepared.root.clone();
        let (files, tree) = (Arc::clone(&busy.runner.files), Arc::clone(&self.tree));
        let (cas, runtime) = (Arc::clone(&self.prepared.loaded.stores.cas), Handle::current());
        let max_bytes = busy.monitored.allowed_bytes();
        let copy = move || {
            let read =
                |digest, sink: &mut dyn Write| runtime.block_on(copy_blob(&*cas, digest, sink));
            let target = ChangesTarget { root: &root, max_bytes };
            lock(&files).copy_changes(&tree, &read, &target).map_err(|it| Error::fault(WHAT, it))
        };
        blocking(WHAT, copy).await
    }
}
