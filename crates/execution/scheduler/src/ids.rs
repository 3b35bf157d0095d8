//! The source of operation ids and wall-clock time, which simulations replace to be deterministic.

use std::{fmt, time::SystemTime};

use crate::OperationId;

/// Supplies operation ids and wall-clock time. Durations come from the runtime's clock.
pub trait Ids: Send + Sync + fmt::Debug + 'static {
    /// A unique, unguessable operation id.
    fn operation(&self) -> OperationId;

    /// The wall-clock time.
    fn wall(&self) -> SystemTime;
}

/// Random ids and the system clock.
#[derive(Clone, Copy, Debug, Default)]
pub struct SystemIds;

impl Ids for SystemIds {
    fn operation(&self) -> OperationId {
        OperationId(uuid::Uuid::new_v4().as_u128())
    }

    fn wall(&self) -> SystemTime {
        SystemTime::now()
    }
}
