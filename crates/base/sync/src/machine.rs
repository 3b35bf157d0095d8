//! The wall clock and random numbers, behind a thread-local hook so that the simulation (`bbb-sim`)
//! can make them deterministic. A real node sets no hook.

use std::{cell::RefCell, fmt, sync::Arc, time::SystemTime};

thread_local! {
    static SIMULATED: RefCell<Option<Arc<dyn SimulatedMachine>>> = const { RefCell::new(None) };
}

/// Stands in for the machine on one thread. While it does,
/// [`spawn_blocking`](crate::spawn_blocking) uses no other thread.
pub trait SimulatedMachine: Send + Sync + fmt::Debug {
    /// The time by this machine's clock, which may be wrong.
    fn wall_clock(&self) -> SystemTime;

    /// A random number that follows from the simulation's seed.
    fn random(&self) -> u64;
}

/// Sets this thread's machine and returns the previous one.
pub fn replace_machine(
    machine: Option<Arc<dyn SimulatedMachine>>,
) -> Option<Arc<dyn SimulatedMachine>> {
    SIMULATED.replace(machine)
}

/// [`SystemTime::now`], for code that also runs in the simulation.
pub fn wall_clock() -> SystemTime {
    simulated().map_or_else(SystemTime::now, |machine| machine.wall_clock())
}

/// The milliseconds from 1970 to `time`, saturating at both ends.
pub fn unix_ms(time: SystemTime) -> u64 {
    let since_epoch = time.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
    u64::try_from(since_epoch.as_millis()).unwrap_or(u64::MAX)
}

/// A random number, for code that also runs in the simulation.
pub fn random() -> u64 {
    simulated().map_or_else(rand::random, |machine| machine.random())
}

pub(crate) fn simulated() -> Option<Arc<dyn SimulatedMachine>> {
    SIMULATED.with_borrow(Clone::clone)
}
