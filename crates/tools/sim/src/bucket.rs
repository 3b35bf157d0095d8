//! The simulated object store. Each node uses it through the real bucket code.

use std::{sync::Arc, time::Duration};

use bbb_bucket::{Bucket, BucketLocation, BucketSettings, ObjectClients};
use bbb_lifecycle::TaskGroup;
use bbb_test_bucket::{Faults, TestBucket};
use futures::FutureExt as _;

use crate::world::{World, note};

/// How long a request takes without a fault.
const HEALTHY_LATENCY: Duration = Duration::from_millis(15);

/// Objects in memory, behind a server that can be slow, fail, lose responses and return corrupt
/// data.
#[derive(Debug)]
pub(crate) struct ObjectServer(Arc<TestBucket>);

impl ObjectServer {
    pub(crate) fn new(world: &World) -> Self {
        let objects = TestBucket::simulated(world.wall());
        // Without latency, this finishes at once.
        let created =
            Bucket::create_packs(ObjectClients::basic(Arc::clone(&objects) as _), &settings())
                .now_or_never();
        if created != Some(true) {
            world.report_violation("cannot set up the bucket".to_owned());
        }
        let server = Self(objects.connect(world.bits() as u64));
        server.heal();
        server
    }

    /// A node's client, for format 2. Objects never expire.
    pub(crate) fn connect(&self, tasks: &TaskGroup) -> Arc<Bucket> {
        Bucket::over_packs(ObjectClients::basic(Arc::clone(&self.0) as _), settings(), tasks)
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
        self.0.set(faults);
    }

    pub(crate) fn heal(&self) {
        self.0.set(Faults { latency: HEALTHY_LATENCY, ..Faults::default() });
    }
}

fn settings() -> BucketSettings {
    BucketSettings::new(BucketLocation::S3 { bucket: "builds".into(), prefix: Default::default() })
}
