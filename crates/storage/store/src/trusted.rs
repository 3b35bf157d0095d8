//! An action cache layer that turns results written before a cutoff time into misses.
//!
//! The write time travels inside the stored result, as an entry of `auxiliary_metadata`. It therefore survives every tier,
//! write-back and renewal of a bucket object, and needs no change of the storage formats. The layer removes the entry
//! when it reads a result, so clients get back what they stored.

use std::{
    fmt,
    sync::Arc,
    time::{SystemTime, UNIX_EPOCH},
};

use async_trait::async_trait;
use bbb_digest::Digest;
use bbb_reapi::{
    proto::{
        protobuf::{Any, Timestamp},
        reapi::ExecutedActionMetadata,
    },
    timestamp, to_timestamp,
};
use prost::Message as _;

use crate::{ActionCache, ActionResult, Provenance, Result};

/// Marks the write time. The last segment is a well-known type, so clients can decode the entry if a node without
/// this layer passes it on.
const WRITE_TIME_URL: &str = "buildbuildbuild/written/google.protobuf.Timestamp";

/// The source of the time before which results are not trusted.
#[async_trait]
pub trait TrustCutoff: Send + Sync + fmt::Debug {
    /// The cutoff in force; [`UNIX_EPOCH`] trusts every result. Called for each result that is found.
    async fn current(&self) -> SystemTime;

    /// A further cutoff for what `writer` has written.
    fn for_writer(&self, _writer: &Provenance) -> SystemTime {
        UNIX_EPOCH
    }

    /// Whether no result of `writer` is trusted, whenever it was written.
    async fn is_withdrawn(&self, _writer: &Provenance) -> bool {
        false
    }
}

/// Records when each result is written, and serves only those written at or after a cutoff. Deletes nothing.
#[derive(Debug)]
pub struct Trusted {
    results: Arc<dyn ActionCache>,
    cutoff: Arc<dyn TrustCutoff>,
}

impl Trusted {
    /// Wraps `results`.
    pub fn new(results: Arc<dyn ActionCache>, cutoff: Arc<dyn TrustCutoff>) -> Self {
        Self { results, cutoff }
    }
}

#[async_trait]
#[deny(clippy::missing_trait_methods)]
impl ActionCache for Trusted {
    async fn get(&self, action: Digest) -> Result<Option<Arc<ActionResult>>> {
        let Some(mut result) = self.results.get(action).await? else { return Ok(None) };
        let writer = Provenance::of(&result).unwrap_or_default();
        let cutoff = self.cutoff.current().await.max(self.cutoff.for_writer(&writer));
        if write_time(&result).unwrap_or(UNIX_EPOCH) < cutoff
            || self.cutoff.is_withdrawn(&writer).await
        {
            tracing::debug!(%action, "Result is distrusted; reporting a miss");
            return Ok(None);
        }
        remove_write_time(Arc::make_mut(&mut result));
        Ok(Some(result))
    }

    async fn put(&self, action: Digest, mut result: ActionResult) -> Result<()> {
        set_write_time(&mut result, SystemTime::now());
        self.results.put(action, result).await
    }
}

impl fmt::Display for Trusted {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "trusted({})", self.results)
    }
}

/// The recorded write time. For a result stored without one, the time at which its worker completed it, unless that
/// is in the future.
fn write_time(result: &ActionResult) -> Option<SystemTime> {
    let metadata = result.execution_metadata.as_ref()?;
    match metadata.auxiliary_metadata.iter().find(|entry| entry.type_url == WRITE_TIME_URL) {
        Some(entry) => timestamp(&Timestamp::decode(&*entry.value).ok()?).ok(),
        None => {
            let completed = timestamp(metadata.worker_completed_timestamp.as_ref()?).ok();
            completed.filter(|completed| *completed <= SystemTime::now())
        }
    }
}

fn set_write_time(result: &mut ActionResult, time: SystemTime) {
    remove_write_time(result);
    let entry = Any { type_url: WRITE_TIME_URL.into(), value: to_timestamp(time).encode_to_vec() };
    result.execution_metadata.get_or_insert_default().auxiliary_metadata.push(entry);
}

fn remove_write_time(result: &mut ActionResult) {
    let Some(metadata) = &mut result.execution_metadata else { return };
    metadata.auxiliary_metadata.retain(|entry| entry.type_url != WRITE_TIME_URL);
    if *metadata == ExecutedActionMetadata::default() {
        result.execution_metadata = None;
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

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
            set_write_time(&mut result, at(800));
            set_write_time(&mut result, at(5));
            assert_eq!(write_time(&result), Some(at(5)));
            remove_write_time(&mut result);
            assert_eq!(result, original);
        }
    }

    #[test]
    fn results_without_a_write_time_use_a_plausible_completion_time() {
        assert_eq!(write_time(&completed_at(900)), Some(at(900)));
        assert_eq!(write_time(&completed_at(1 << 36)), None);
        assert_eq!(write_time(&ActionResult::default()), None);
    }
}
