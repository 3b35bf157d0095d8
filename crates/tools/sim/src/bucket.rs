//! The simulated object store. Each node uses it through the real bucket code.

use std::{sync::Arc, time::Duration};

use bbb_bucket::{Bucket, BucketLocation, BucketSettings, ObjectClients};
use bbb_lifecycle::TaskGroup;
use bbb_test_bucket::{Faults, TestBucket};
use futures::FutureExt as _;

use crate::{
    mode::Mode,
    net::Host,
    world::{World, note},
};

/// How long a request takes without a fault.
const HEALTHY_LATENCY: Duration = Duration::from_millis(15);
const SLOW_LATENCY: Duration = Duration::from_secs(1);

/// Objects in memory, behind a server that can be slow, fail, lose responses and return corrupt
/// data.
#[derive(Debug)]
pub(crate) struct ObjectServer {
    /// The connection of each machine, with its own faults.
    connections: Vec<Arc<TestBucket>>,
}

impl ObjectServer {
    pub(crate) fn new(world: &World, machines: usize) -> Self {
        let objects = TestBucket::simulated(world.wall());
        // Without latency, this finishes at once.
        let created =
            Bucket::create_packs(ObjectClients::basic(Arc::clone(&objects) as _), &settings())
                .now_or_never();
        if created != Some(true) {
            world.report_violation("cannot set up the bucket".to_owned());
        }
        let connections = (0..machines).map(|_| objects.connect(world.bits() as u64)).collect();
        let server = Self { connections };
        server.heal();
        server
    }

    /// A node's client, for format 2. Objects never expire.
    pub(crate) fn connect(&self, host: Host, tasks: &TaskGroup) -> Arc<Bucket> {
        let objects = ObjectClients::basic(Arc::clone(&self.connections[host]) as _);
        Bucket::over_packs(objects, settings(), tasks)
    }

    /// Begins a random fault, which lasts until [`Self::heal`].
    pub(crate) fn begin_fault(&self, world: &World) {
        let mut faults = Faults { latency: HEALTHY_LATENCY, ..Faults::default() };
        match world.below(6) {
            0 => faults.latency = world.millis(200, 3000),
            1 => faults.errors = 0.5,
            2 => faults.outage = true,
            3 => faults.lost_answers = 0.5,
            4 => faults.cut_bodies = 0.5,
            _ => faults.wrong_bytes = 0.1,
        }
        note!(world, "{faults:?}");
        self.connections.iter().for_each(|connection| connection.set(faults));
    }

    pub(crate) fn heal(&self) {
        (0..self.connections.len()).for_each(|host| self.set_mode(host, None));
    }

    /// Breaks the bucket for one machine, or heals it.
    pub(crate) fn set_mode(&self, host: Host, mode: Option<Mode>) {
        self.connections[host].set(Faults {
            outage: mode == Some(Mode::Fails),
            hangs: mode == Some(Mode::Hangs),
            latency: if mode == Some(Mode::Slow) { SLOW_LATENCY } else { HEALTHY_LATENCY },
            ..Faults::default()
        });
    }
}

fn settings() -> BucketSettings {
    BucketSettings::new(BucketLocation::S3 { bucket: "builds".into(), prefix: Default::default() })
}
