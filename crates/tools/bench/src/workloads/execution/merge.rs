//! The workload `merge`: executes identical actions concurrently, and counts the executions to show
//! whether the server deduplicates them.

use std::collections::HashSet;
use std::sync::{Arc, Mutex};

use bbb_dyn_async::dyn_async;
use bbb_sync::lock;

use super::action::{ActionFactory, execute, stdout};
use crate::digest::Digest;
use crate::driver::{MeasurementLimits, Preparation, PreparedWorkload, Workload};
use crate::failure::Failure;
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
        let concurrency = limits.concurrency as u64;
        let groups = limits.calls.div_ceil(concurrency);
        let actions = self.0.upload(target, &["/bin/sh", "-c", SCRIPT], groups).await?;
        let printed = Mutex::default();
        let requested = Mutex::default();
        Ok(Arc::new(MergeCalls { actions, concurrency, printed, requested }))
    }
}

#[dyn_async]
impl PreparedWorkload for MergeCalls {
    async fn call(&self, target: &Target, index: u64) -> Result<u64, Failure> {
        let action = index / self.concurrency;
        lock(&self.requested).insert(action);
        let response = execute(target, &self.actions[action as usize]).await?;
        let printed = stdout(target, &response)
            .filter(|printed| printed.size_bytes > 0)
            .ok_or_else(|| Failure::bad_response("the action printed nothing"))?;
        lock(&self.printed).insert(printed.hash);
        Ok(0)
    }

    fn remark(&self) -> Option<String> {
        let executions = lock(&self.printed).len();
        let actions = lock(&self.requested).len();
        Some(format!("{executions} executions of {actions} actions"))
    }
}
