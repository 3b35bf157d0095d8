//! Per-machine wall clocks with skew. They also give a node its seeded operation ids and random
//! numbers.

use std::{
    sync::Mutex,
    time::{Duration, SystemTime},
};

use bbb_scheduler::{Ids, OperationId};
use bbb_sync::{SimulatedMachine, lock};

use crate::{mode::Mode, world::World};

/// The clock of one machine. It outlives the processes there.
#[derive(Debug)]
pub(crate) struct Clock {
    world: World,
    /// The offset from true time: (ahead, behind).
    off: Mutex<(Duration, Duration)>,
    /// A fault, and the simulated time at which it began.
    fault: Mutex<Option<(Mode, Duration)>>,
}

impl Clock {
    pub(crate) fn new(world: &World) -> Self {
        Self { world: world.clone(), off: Mutex::default(), fault: Mutex::default() }
    }

    /// Sets the offset from true time.
    pub(crate) fn jump(&self, ahead: Duration, behind: Duration) {
        *lock(&self.off) = (ahead, behind);
    }

    /// Breaks the clock, or sets it right.
    pub(crate) fn set_mode(&self, mode: Option<Mode>) {
        *lock(&self.fault) = mode.map(|mode| (mode, self.world.now()));
    }

    /// The time that [`Self::set_mode`] has cost the clock.
    pub(crate) fn lag(&self) -> Duration {
        match *lock(&self.fault) {
            None => Duration::ZERO,
            Some((Mode::Fails, _)) => Duration::from_hours(1),
            Some((Mode::Hangs, since)) => self.world.now() - since,
            Some((Mode::Slow, since)) => (self.world.now() - since) / 2,
        }
    }

    pub(crate) fn now(&self) -> SystemTime {
        let (ahead, behind) = *lock(&self.off);
        self.world.wall() + ahead - behind - self.lag()
    }
}

impl Ids for Clock {
    fn operation(&self) -> OperationId {
        OperationId(self.world.bits())
    }

    fn wall(&self) -> SystemTime {
        self.now()
    }
}

impl SimulatedMachine for Clock {
    fn wall_clock(&self) -> SystemTime {
        self.now()
    }

    fn random(&self) -> u64 {
        self.world.bits() as u64
    }
}
