//! An action cache layer that turns results written before a cutoff time into misses, so that an
//! operator can invalidate bad results without deleting them.
//!
//! The layer adds a [`write_time`] to each result on write and strips it on read, so clients get
//! their results back unchanged.

use std::{
    fmt,
    sync::Arc,
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use bbb_digest::Digest;
use bbb_dyn_async::dyn_async;
use bbb_reapi::timestamp;
use tokio::time::timeout;

use crate::{ActionCache, ActionResult, Provenance, Result, write_time};

/// How long a write looks for the result that it replaces. The bucket may be down.
const COMPARE_WITHIN: Duration = Duration::from_secs(1);

/// The source of the time before which results are not trusted.
#[dyn_async]
pub trait TrustCutoff: Send + Sync + fmt::Debug {
    /// The cutoff in force; [`UNIX_EPOCH`] trusts every result. Called for each result that is
    /// found.
    async fn current(&self) -> SystemTime;

    /// A further cutoff for what `writer` has written.
    fn for_writer(&self, _writer: &Provenance) -> SystemTime {
        UNIX_EPOCH
    }

    /// Why all results with this provenance are distrusted regardless of their age, if they are.
    async fn withdrawal(&self, _writer: &Provenance) -> Option<Withdrawal> {
        None
    }
}

/// Why a result is not served.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Withdrawal {
    /// It was made with this tool, setting or image, which the workers no longer have.
    ToolChanged(Arc<str>),
    /// Any other reason, such as a shortcut ban.
    Other,
}

type ToolChangeReport = Box<dyn Fn(Digest, Arc<str>) + Send + Sync>;

/// Records when each result is written, and serves only those written at or after a cutoff. Deletes
/// nothing.
pub struct Trusted {
    results: Arc<dyn ActionCache>,
    cutoff: Arc<dyn TrustCutoff>,
    on_changed_tool: ToolChangeReport,
}

impl Trusted {
    /// Wraps `results`.
    pub fn new(results: Arc<dyn ActionCache>, cutoff: Arc<dyn TrustCutoff>) -> Self {
        Self { results, cutoff, on_changed_tool: Box::new(|_, _| ()) }
    }

    /// Calls `report` with each action whose result is withheld because of a changed tool, and with
    /// that tool.
    #[must_use]
    pub fn on_changed_tool(
        self,
        report: impl Fn(Digest, Arc<str>) + Send + Sync + 'static,
    ) -> Self {
        Self { on_changed_tool: Box::new(report), ..self }
    }
}

#[dyn_async]
#[deny(clippy::missing_trait_methods)]
impl ActionCache for Trusted {
    async fn get(&self, action: Digest) -> Result<Option<Arc<ActionResult>>> {
        let Some(mut result) = self.results.get(action).await? else { return Ok(None) };
        let writer = Provenance::of(&result).unwrap_or_default();
        let cutoff = self.cutoff.current().await.max(self.cutoff.for_writer(&writer));
        let withdrawal = if written_at(&result).unwrap_or(UNIX_EPOCH) < cutoff {
            Some(Withdrawal::Other)
        } else {
            self.cutoff.withdrawal(&writer).await
        };
        if let Some(withdrawal) = withdrawal {
            tracing::debug!(%action, ?withdrawal, "Result is distrusted; reporting a miss");
            if let Withdrawal::ToolChanged(tool) = withdrawal {
                (self.on_changed_tool)(action, tool);
            }
            return Ok(None);
        }
        write_time::remove(Arc::make_mut(&mut result));
        Ok(Some(result))
    }

    async fn put(&self, action: Digest, mut result: ActionResult) -> Result<()> {
        let writer = Provenance::of(&result).unwrap_or_default();
        let mut written = SystemTime::now();
        if writer.reused.is_some() {
            // A reused result is as old as its original, so that a cutoff covers both.
            written = UNIX_EPOCH + Duration::from_millis(writer.written_ms);
        } else if writer.may_replace
            && let Ok(Ok(Some(earlier))) = timeout(COMPARE_WITHIN, self.results.get(action)).await
        {
            written = write_time::after(&earlier);
            if !has_same_outputs(&result, &earlier) {
                Provenance { has_replaced: true, ..writer }.attach(&mut result);
            }
        }
        write_time::set(&mut result, written);
        self.results.put(action, result).await
    }
}

impl fmt::Debug for Trusted {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Trusted").field("results", &self.results).finish_non_exhaustive()
    }
}

impl fmt::Display for Trusted {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "trusted({})", self.results)
    }
}

fn has_same_outputs(one: &ActionResult, other: &ActionResult) -> bool {
    let outputs =
        |result: &ActionResult| ActionResult { execution_metadata: None, ..result.clone() };
    outputs(one) == outputs(other)
}

/// The recorded write time. For a result stored without one, the time at which its worker completed
/// it, unless that is in the future.
fn written_at(result: &ActionResult) -> Option<SystemTime> {
    write_time::of(result).or_else(|| {
        let completed = result.execution_metadata.as_ref()?.worker_completed_timestamp.as_ref()?;
        timestamp(completed).ok().filter(|completed| *completed <= SystemTime::now())
    })
}

#[cfg(test)]
mod tests {
    use bbb_reapi::{
        proto::{protobuf::Any, reapi::ExecutedActionMetadata},
        to_timestamp,
    };

    use super::*;

    fn at(seconds: u64) -> SystemTime {
        UNIX_EPOCH + Duration::from_secs(seconds)
    }

    fn completed_at(seconds: u64) -> ActionResult {
        let metadata = ExecutedActionMetadata {
            worker_completed_timestamp: Some(to_timestamp(at(seconds))),
            auxiliary_metadata: vec![Any { type_url: "other".into(), value: vec![1] }],
            ..Default::default()
        };
        ActionResult { execution_metadata: Some(metadata), ..Default::default() }
    }

    #[test]
    fn last_write_time_overrides_client_times_and_leaves_no_trace() {
        for original in [ActionResult::default(), completed_at(900)] {
            let mut result = original.clone();
            write_time::set(&mut result, at(800));
            write_time::set(&mut result, at(5));
            assert_eq!(written_at(&result), Some(at(5)));
            write_time::remove(&mut result);
            assert_eq!(result, original);
        }
    }

    #[test]
    fn results_without_a_write_time_use_a_plausible_completion_time() {
        assert_eq!(written_at(&completed_at(900)), Some(at(900)));
        assert_eq!(written_at(&completed_at(1 << 36)), None);
        assert_eq!(written_at(&ActionResult::default()), None);
    }
}
