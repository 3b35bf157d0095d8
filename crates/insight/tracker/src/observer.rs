//! The trait through which `bbb-rechecks` learns of cache hits and reuses, so that the tracker need
//! not depend on it.

use bbb_reapi::RequestMetadata;
use bbb_scheduler::{ActionKey, Submission};
use bbb_store::ActionResult;

use crate::{result_summary::ResultSummary, reuse::ReusableResult};

/// Is notified of cache hits and reuses. The methods are called while a request is served, and must
/// not block.
pub trait CacheObserver: Send + Sync {
    /// A client gets `result` from the action cache. Called only if rows are recorded.
    fn cache_hit(&self, key: &ActionKey, metadata: &RequestMetadata, result: &ActionResult);

    /// A client gets the result of `reusable` instead of an execution of `submission`.
    fn reuse_served(&self, submission: &Submission, reusable: &ReusableResult);

    /// `submission` was executed, and its result differs from the one that reuse would have served.
    fn reuse_differed(
        &self,
        submission: &Submission,
        reusable: &ReusableResult,
        executed: ResultSummary,
    );
}
