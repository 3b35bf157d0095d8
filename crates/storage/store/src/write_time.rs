//! Stamps an action result with the time at which a node accepted it, by that node's clock. The
//! stamp decides which of two results is newer, and whether a cutoff applies.
//!
//! The time travels inside the stored result, as an entry of `auxiliary_metadata`. It therefore
//! survives every tier, write-back and renewal of a bucket object.

use std::time::{Duration, SystemTime};

use bbb_reapi::{
    proto::{
        protobuf::{Any, Timestamp},
        reapi::ExecutedActionMetadata,
    },
    timestamp, to_timestamp,
};
use prost::Message as _;

use crate::ActionResult;

/// Marks the entry. The last segment is a well-known type, so clients can decode the entry if a
/// node passes it on.
const TYPE_URL: &str = "buildbuildbuild/written/google.protobuf.Timestamp";

/// Nodes whose clocks differ more form no cluster.
const MAX_CLOCK_DIFFERENCE: Duration = Duration::from_mins(2);

/// The write time in a stored result. It may have none.
pub fn of(result: &ActionResult) -> Option<SystemTime> {
    let entries = &result.execution_metadata.as_ref()?.auxiliary_metadata;
    let entry = entries.iter().find(|entry| entry.type_url == TYPE_URL)?;
    timestamp(&Timestamp::decode(&*entry.value).ok()?).ok()
}

/// Whether `other` was accepted after `result`; `None` if either has no time.
///
/// A time that is further ahead than a member's clock can be comes from a wrong clock. It does not
/// count as later, because no write could otherwise replace that result.
pub fn is_replaced_by(result: &ActionResult, other: &ActionResult) -> Option<bool> {
    let other = of(other)?;
    Some(of(result)? < other && is_plausible(other))
}

/// The time for a result that replaces `earlier`, whose node's clock may be ahead of this one.
pub(crate) fn after(earlier: &ActionResult) -> SystemTime {
    let earlier = of(earlier).filter(|time| is_plausible(*time));
    let now = bbb_sync::wall_clock();
    earlier.map_or(now, |earlier| now.max(earlier + Duration::from_micros(1)))
}

fn is_plausible(time: SystemTime) -> bool {
    time <= bbb_sync::wall_clock() + MAX_CLOCK_DIFFERENCE
}

/// Puts `time` into `result`, in the place of any that a client has sent.
pub fn set(result: &mut ActionResult, time: SystemTime) {
    remove(result);
    let entry = Any { type_url: TYPE_URL.into(), value: to_timestamp(time).encode_to_vec() };
    result.execution_metadata.get_or_insert_default().auxiliary_metadata.push(entry);
}

pub(crate) fn remove(result: &mut ActionResult) {
    let Some(metadata) = &mut result.execution_metadata else { return };
    metadata.auxiliary_metadata.retain(|entry| entry.type_url != TYPE_URL);
    if *metadata == ExecutedActionMetadata::default() {
        result.execution_metadata = None;
    }
}
