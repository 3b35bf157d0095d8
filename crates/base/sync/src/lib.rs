//! Building blocks for code that shares resources between tasks and retries or reports failures.
//!
//! | to | use |
//! |---|---|
//! | bound the memory of concurrent work | [`Budget`] |
//! | run equal concurrent requests once | [`SingleFlight`] |
//! | space out retries | [`Backoff`] |
//! | read a value that has no checksum | [`read_confirmed`] |
//! | stop calling an unresponsive server | [`Breaker`] |
//! | notice a device that hangs, and keep it from flapping | [`watch_for_hangs`], [`Probation`] |
//! | keep slow work off the async threads | [`spawn_blocking`] |
//! | read the time of day or get a random number, also in a simulation | [`wall_clock`], [`random`] |
//! | store or send a time | [`unix_ms`] |
//! | log a failure | [`Throttle`], [`with_causes`], [`OrBug`] |
//!
//! Nothing here spawns an async task or does I/O. Time is tokio's, so tests can pause it.

mod backoff;
mod blocking;
mod breaker;
mod budget;
mod confirm;
mod machine;
mod mutex;
mod report;
mod single_flight;
mod stall;
mod throttle;

pub use backoff::Backoff;
pub use blocking::spawn_blocking;
pub use breaker::{Breaker, Permit};
pub use budget::{Budget, Reservation};
pub use confirm::{ReadsDiffer, read_confirmed};
pub use machine::{SimulatedMachine, random, replace_machine, unix_ms, wall_clock};
pub use mutex::lock;
pub use report::{OrBug, with_causes};
pub use single_flight::{SharedCall, SingleFlight};
pub use stall::{HANGS_AFTER, Probation, watch_for_hangs};
pub use throttle::Throttle;
