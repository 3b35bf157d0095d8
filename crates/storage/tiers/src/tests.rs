//! Tests of a real local cache over a backing store whose faults and pace the test controls.

mod bucket;
mod chunks;
mod fetches;
mod rig;
mod routes;
mod stack;
mod stress;
mod write_back;
mod writes;

/// What most of these tests import.
mod prelude {
    pub(super) use std::{fmt, sync::Arc, time::Duration};

    pub(super) use bbb_digest::{Digest, InstanceName};
    pub(super) use bbb_disk::Disk;
    pub(super) use bbb_lifecycle::TaskGroup;
    pub(super) use bbb_store::{ActionCache, BackingStore, BackingStores, Cas, Result};

    pub(super) use super::rig::tiers;
    pub(super) use crate::*;
}
