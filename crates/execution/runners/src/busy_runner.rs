//! A runner while a call has it, and its way back into the pool.

use std::sync::{Arc, atomic::Ordering};

use bbb_worker::parts::{MonitoredAction, SANDBOX_GRACE};
use tokio::time;

use crate::{call::Call, pool::BusyEntry, runner::Runner};

/// A runner during a call.
pub(crate) struct BusyRunner {
    pub(crate) runner: Runner,
    pub(crate) monitored: MonitoredAction,
    pub(crate) source: Source,
}

/// Who has had a call's runner before.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Source {
    OwnJob,
    /// Another job, or the call that has prepared it as a spare.
    Another,
    New,
}

impl Call {
    /// Suspends the runner and gives it back to the pool.
    pub(crate) async fn release(
        &self,
        entry: BusyEntry<Runner>,
        BusyRunner { mut runner, .. }: BusyRunner,
    ) {
        let control = runner.sandbox.session.control();
        let suspending =
            async { Some((control.suspend().await.ok()?, control.measure().await.ok()?)) };
        if let Ok(Some((open, sample))) = time::timeout(SANDBOX_GRACE, suspending).await
            && self.runners.worker.idle_memory.admits(sample.resident_bytes)
        {
            runner.open = Arc::new(open);
            runner.space.has_changed.store(true, Ordering::Relaxed);
            // Only a CI job fails without its runner.
            runner.pin.take_if(|_| !self.options.is_of_ci);
            entry.put_back(runner, sample.resident_bytes);
            self.runners.worker.idle_memory.trim();
        }
    }
}
