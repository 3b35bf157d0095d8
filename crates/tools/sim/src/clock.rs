//! Per-machine wall clocks with skew, and seeded operation ids.

use std::{
    sync::{Arc, Mutex},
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

/// Gives the code of a node its machine's clock, and chance from the seed.
pub(crate) struct MachineHook(pub(crate) Arc<Clock>);

impl SimulatedMachine for MachineHook {
    fn wall_clock(&self) -> SystemTime {
        self.0.now()
    }

    fn random(&self) -> u64 {
        self.0.world.bits() as u64
    }
}
