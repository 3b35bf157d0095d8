//! The ids of operations and attempts, and the source of ids and wall-clock time, which simulations
//! replace.

use std::{fmt, time::SystemTime};

/// Identifies an operation. It is random, so that other clients cannot guess it.
#[derive(Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct OperationId(pub u128);

impl fmt::Display for OperationId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:032x}", self.0)
    }
}

impl fmt::Debug for OperationId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

/// Identifies one attempt at an operation by one worker. Other clients cannot guess it.
///
/// The top 32 bits are the Unix time of the grant in seconds, so that data about attempts can be
/// grouped by start time.
#[derive(Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct AttemptId(pub u128);

/// How many bits of an attempt id come from the operation id.
const RANDOM_BITS: u32 = 88;

impl AttemptId {
    /// Builds the id from the grant time, 8 bits that tell the operation's executions apart, and 88
    /// bits of the operation id.
    pub fn granted(operation: OperationId, attempt: u32, at: SystemTime) -> Self {
        let seconds = at.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default().as_secs();
        let random = operation.0 & ((1 << RANDOM_BITS) - 1);
        let attempt = u128::from(attempt as u8) << RANDOM_BITS;
        Self(u128::from(seconds as u32) << 96 | attempt | random)
    }

    /// Whether the attempt was granted under this id, and not under that of an operation merged
    /// with it.
    pub fn belongs_to(self, operation: OperationId) -> bool {
        (self.0 ^ operation.0).trailing_zeros() >= RANDOM_BITS
    }
}

impl fmt::Display for AttemptId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:032x}", self.0)
    }
}

impl fmt::Debug for AttemptId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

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
