//! The workloads `execute-noop` and `execute-cached`, which measure the overhead of an execution
//! and of a cache hit with `/bin/true`.

use std::sync::Arc;

use bbb_dyn_async::dyn_async;

use super::action::{ActionFactory, execute};
use crate::digest::Digest;
use crate::driver::{MeasurementLimits, Preparation, PreparedWorkload, Workload};
use crate::failure::Failure;
use crate::target::Target;

/// The number of cached actions that calls cycle through.
const CACHED: u64 = 100;

/// Each call executes an action of its own.
pub(super) struct Noop(pub(super) ActionFactory);

struct NoopCalls(Vec<Digest>);

#[dyn_async]
impl Workload for Noop {
    async fn prepare(&self, target: &Target, limits: &MeasurementLimits) -> Preparation {
        Ok(Arc::new(NoopCalls(self.0.upload(target, &["/bin/true"], limits.calls).await?)))
    }
}

#[dyn_async]
impl PreparedWorkload for NoopCalls {
    async fn call(&self, target: &Target, index: u64) -> Result<u64, Failure> {
        if execute(target, &self.0[index as usize]).await?.cached_result {
            return Err(Failure::bad_response("a new action was answered from the cache"));
        }
        Ok(0)
    }
}

/// Each call asks for an action that was executed before.
pub(super) struct Cached(pub(super) ActionFactory);

struct CachedCalls(Vec<Digest>);

#[dyn_async]
impl Workload for Cached {
    async fn prepare(&self, target: &Target, _: &MeasurementLimits) -> Preparation {
        let actions = self.0.upload(target, &["/bin/true"], CACHED).await?;
        for action in &actions {
            execute(target, action).await?;
        }
        Ok(Arc::new(CachedCalls(actions)))
    }
}

#[dyn_async]
impl PreparedWorkload for CachedCalls {
    async fn call(&self, target: &Target, index: u64) -> Result<u64, Failure> {
        if execute(target, &self.0[index as usize % self.0.len()]).await?.cached_result {
            return Ok(0);
        }
        Err(Failure::bad_response("an action that was executed before was executed again"))
    }
}
