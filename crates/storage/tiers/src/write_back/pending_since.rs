//! Resolves conflicts between a pending action result and the backing store's result of the same
//! action. The later write time wins. If a write time is missing, the age of the pending entry
//! decides.

use std::{sync::Arc, time::Duration};

use bbb_store::{ActionResult, Result, write_time};
use tokio::time::timeout;

/// How long the lookup of a pending result waits for the backing store, which may be down.
const COMPARE_WITHIN: Duration = Duration::from_secs(1);

/// How long an entry has been pending.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum PendingAge {
    /// The entry was added this long ago.
    Recently(Duration),
    /// The entry is a replica that arrived this long ago.
    Copied(Duration),
    /// The entry has waited over a restart or for minutes.
    Long,
}

impl PendingAge {
    /// Returns `pending`, or the backing store's result if that is newer. If that store fails or is
    /// slow, returns `pending`.
    pub async fn newest(
        self,
        pending: ActionResult,
        stored: impl Future<Output = Result<Option<Arc<ActionResult>>>>,
    ) -> Arc<ActionResult> {
        match timeout(COMPARE_WITHIN, stored).await {
            Ok(Ok(Some(stored))) if self.is_overridden(&pending, &stored) => stored,
            _ => Arc::new(pending),
        }
    }

    /// Whether `stored` takes precedence over `pending`. Without write times, `pending` wins only
    /// if it is recent and is not a replica.
    pub(super) fn is_overridden(self, pending: &ActionResult, stored: &ActionResult) -> bool {
        write_time::is_replaced_by(pending, stored).unwrap_or(!matches!(self, Self::Recently(_)))
    }
}
