//! Cluster-wide settings that every submitted action must carry: the path of the exec root, and the
//! trust epoch. The node supplies them through a [`CacheStateSource`].

use std::fmt;

use bbb_dyn_async::dyn_async;
use bbb_platform::UNIQUE_EXEC_ROOT;
use bbb_scheduler::Submission;

/// The state that all nodes of a cache share.
#[derive(Clone, Copy, Debug, Default)]
pub struct CacheState {
    /// Whether its actions run at the path of [`UNIQUE_EXEC_ROOT`] instead of `/build`.
    pub has_unique_exec_root: bool,
    /// Changes whenever results are distrusted, so that workers drop the files that they have kept
    /// from earlier actions.
    pub trust_epoch: u64,
}

/// Supplies the current [`CacheState`].
#[dyn_async]
pub trait CacheStateSource: Send + Sync + fmt::Debug {
    /// The state, at most a few seconds old unless the bucket fails.
    async fn cache_state(&self) -> CacheState;
}

#[dyn_async]
impl CacheStateSource for CacheState {
    async fn cache_state(&self) -> CacheState {
        *self
    }
}

impl CacheState {
    pub(super) fn apply_to(self, submission: &mut Submission) {
        submission.trust_epoch = self.trust_epoch;
        if self.has_unique_exec_root {
            submission.requirement = submission.requirement.with([UNIQUE_EXEC_ROOT]);
        }
    }
}
