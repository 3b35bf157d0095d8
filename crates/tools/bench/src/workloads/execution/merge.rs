//! The workload `merge`: executes identical actions concurrently, and counts the executions to show
//! whether the server deduplicates them.

use std::collections::HashSet;
use std::sync::{Arc, Mutex, PoisonError};

use bbb_dyn_async::dyn_async;
use bbb_reapi::proto::reapi::Directory;

use super::action::{ActionFactory, execute, stdout};
use crate::digest::Digest;
use crate::driver::{MeasurementLimits, Preparation, PreparedWorkload, Workload};
use crate::failure::Failure;
use crate::payload::Blob;
use crate::target::Target;

/// Every execution prints something else, so executions can be told apart.
const SCRIPT: &str = "export PATH=/usr/bin:/bin; sleep 0.05; date +%s%N";

/// Each group of `concurrency` consecutive calls executes the same action.
pub(super) struct Merge(pub(super) ActionFactory);

struct MergeCalls {
    actions: Vec<Digest>,
    concurrency: u64,
    /// Digests of what was printed: one for each execution.
    printed: Mutex<HashSet<String>>,
    /// Actions that were asked for.
    requested: Mutex<HashSet<u64>>,
}

#[dyn_async]
impl Workload for Merge {
    async fn prepare(&self, target: &Target, limits: &MeasurementLimits) -> Preparation {
        let factory = &self.0;
        let command = factory.command(&["/bin/sh", "-c", SCRIPT], &[]);
        let root = factory.blob(&Directory::default());
        let concurrency = limits.concurrency as u64;
        let mut blobs: Vec<Blob> = (0..limits.calls.div_ceil(concurrency))
            .map(|_| factory.action(&command, &root.digest))
            .collect();
        let actions = blobs.iter().map(|action| action.digest.clone()).collect();
        blobs.extend([command, root]);
        target.upload(&blobs).await?;
        let printed = Mutex::default();
        let requested = Mutex::default();
        Ok(Arc::new(MergeCalls { actions, concurrency, printed, requested }))
    }
}

#[dyn_async]
impl PreparedWorkload for MergeCalls {
    async fn call(&self, target: &Target, index: u64) -> Result<u64, Failure> {
        let action = index / self.concurrency;
        self.requested.lock().unwrap_or_else(PoisonError::into_inner).insert(action);
        let response = execute(target, &self.actions[action as usize]).await?;
        let printed = stdout(target, &response)
            .filter(|printed| printed.size_bytes > 0)
            .ok_or_else(|| Failure::bad_response("the action printed nothing"))?;
        self.printed.lock().unwrap_or_else(PoisonError::into_inner).insert(printed.hash);
        Ok(0)
    }

    fn remark(&self) -> Option<String> {
        let executions = self.printed.lock().unwrap_or_else(PoisonError::into_inner).len();
        let actions = self.requested.lock().unwrap_or_else(PoisonError::into_inner).len();
        Some(format!("{executions} executions of {actions} actions"))
    }
}
