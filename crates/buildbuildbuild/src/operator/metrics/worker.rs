//! The worker's part of `/metrics`: container images, persistent workers and the FUSE input layer.
//! A node without a worker exports zeros.

use std::sync::{Arc, OnceLock, atomic::Ordering::Relaxed};

use bbb_images::{ImageStats, UnpackedImages};
use bbb_input_layer::InputLayerCounts;
use bbb_metrics::Scrape;
use bbb_registry::Registries;
use bbb_worker::{PersistentStats, PersistentWorkers};

/// Where these metrics come from. Cheap to clone.
#[derive(Clone)]
pub(crate) struct WorkerMetrics {
    /// A node without slots may pull images for the others.
    registries: Registries,
    worker: Arc<OnceLock<WorkerSources>>,
}

/// The parts of a worker that have metrics.
pub(crate) struct WorkerSources {
    pub(crate) images: Option<Arc<UnpackedImages>>,
    pub(crate) persistent: PersistentWorkers,
    pub(crate) input_layer: Arc<InputLayerCounts>,
}

impl WorkerMetrics {
    pub(crate) fn new(registries: Registries) -> Self {
        Self { registries, worker: Arc::default() }
    }

    /// Adds the parts of the worker, which starts later.
    pub(crate) fn set_worker(&self, sources: WorkerSources) {
        self.worker.get_or_init(|| sources);
    }

    pub(super) fn add_to(&self, scrape: &mut Scrape) {
        let help = "Size of the packed layers that the node downloaded from registries.";
        scrape.counter("bbb_image_pulled_bytes_total", help, self.registries.pulled_bytes() as f64);
        let worker = self.worker.get();
        let unpacked = worker.and_then(|worker| worker.images.as_ref());
        images(scrape, unpacked.map(|images| images.stats()).unwrap_or_default());
        persistent(scrape, worker.map(|worker| worker.persistent.stats()).unwrap_or_default());
        input_layer(
            scrape,
            worker.map_or(&InputLayerCounts::default(), |worker| &worker.input_layer),
        );
    }
}

fn input_layer(scrape: &mut Scrape, InputLayerCounts { eager, lazy }: &InputLayerCounts) {
    scrape.counters(
        "bbb_recorded_actions_total",
        "Actions on this worker whose reads were recorded, by whether their inputs were fetched whole or lazily.",
        ["inputs"],
        [(["whole"], eager), (["lazy"], lazy)].map(|(how, n)| (how, n.load(Relaxed) as f64)),
    );
}

fn images(scrape: &mut Scrape, stats: ImageStats) {
    scrape.gauges(
        "bbb_images",
        "Images on this worker that are ready, or are being pulled and unpacked.",
        ["state"],
        [(["ready"], stats.ready as f64), (["preparing"], stats.preparing as f64)],
    );
    let help = "Space that the ready images take on the disk.";
    scrape.gauge("bbb_image_bytes", help, stats.ready_bytes as f64);
    scrape.counters(
        "bbb_image_unpackings_total",
        "Images that this worker unpacked, or whose layers it failed to pull or unpack.",
        ["result"],
        [(["ok"], stats.unpacked as f64), (["failed"], stats.failed as f64)],
    );
    scrape.counters(
        "bbb_image_uses_total",
        "Actions on this worker whose image was ready, was ready after unpacking, or failed.",
        ["result"],
        [
            (["ready"], stats.ready_uses as f64),
            (["unpacked"], stats.awaited_uses as f64),
            (["failed"], stats.failed_uses as f64),
        ],
    );
    let help = "Time that actions waited on this worker for their image.";
    scrape.counter("bbb_image_wait_seconds_total", help, stats.waited.as_secs_f64());
}

fn persistent(scrape: &mut Scrape, stats: PersistentStats) {
    scrape.gauges(
        "bbb_persistent_workers",
        "Processes of persistent workers that are busy or idle.",
        ["state"],
        [(["busy"], stats.busy as f64), (["idle"], stats.idle as f64)],
    );
    let help = "Resident memory of the idle persistent workers.";
    scrape.gauge("bbb_persistent_worker_idle_bytes", help, stats.idle_bytes as f64);
    scrape.counters(
        "bbb_persistent_worker_actions_total",
        "Actions with a marked tool that a new process ran, a reused one, or none. Only with --persistent_workers.",
        ["process"],
        [
            (["new"], stats.first_requests as f64),
            (["reused"], stats.later_requests as f64),
            (["none"], stats.one_shot_executions as f64),
        ],
    );
}
