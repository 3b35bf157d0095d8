//! Per-machine wall clocks with skew. They also give a node its seeded operation ids and random
//! numbers.

use std::{
    sync::Mutex,
    time::{Duration, SystemTime},
};

use bbb_scheduler::{Ids, OperationId};
use bbb_sync::{SimulatedMachine, lock};

use crate::world::World;

/// The clock of one machine. It outlives the processes there.
#[derive(Debug)]
pub(crate) struct Clock {
    world: World,
    /// The offset from true time: (ahead, behind).
    off: Mutex<(Duration, Duration)>,
}

impl Clock {
    pub(crate) fn new(world: &World) -> Self {
        Self { world: world.clone(), off: Mutex::default() }
    }

    /// Sets the offset from true time.
    pub(crate) fn jump(&self, ahead: Duration, behind: Duration) {
        *lock(&self.off) = (ahead, behind);
    }

    pub(crate) fn now(&self) -> SystemTime {
        let (ahead, behind) = *lock(&self.off);
        self.world.wall() + ahead - behind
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
