//! Counts the writes of running actions against the store's limit, and bounds them.
//!
//! A [`DiskMonitor`] samples the file system while actions run, and measures the folders of
//! long-running ones. Their usage is reserved in the store, which evicts blobs in LRU order. If the
//! reservation fails or the file system fills up, the action that wrote most is killed, so that the
//! node and other actions can continue. So is an action that has written half of the store's limit.
//!
//! An action shorter than a second costs one table entry. Measuring uses constant memory and at
//! most 5% of a core, or 20% while the file system is filling up. Space is released once the folder
//! is emptied.
//!
//! Writes between two samples are not bounded. The caller does the killing.

mod claim;
mod excess;
mod measure;
mod monitor;
mod pace;
mod unlinked;

pub(crate) use claim::SpaceClaim;
pub use excess::DiskExcess;
pub(crate) use measure::measure_with_links_in_full;
pub use measure::{BLOCK_BYTES, measure};
pub use monitor::{DiskMonitor, MonitoredAction};

/// The unique ID of a watched action.
type MonitorId = u64;
