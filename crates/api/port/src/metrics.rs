//! The Prometheus histogram `bbb_rpc_seconds`: the latency of clients' gRPC calls by service,
//! method and status code.

use bbb_metrics::{Histograms, REQUEST_SECONDS, Scrape, histograms};
use http::HeaderMap;
use tokio::time::Instant;
use tonic::Code;

use crate::application::CallKind;

/// The names of gRPC's status codes, by number.
const CODES: [&str; 17] = [
    "OK",
    "CANCELLED",
    "UNKNOWN",
    "INVALID_ARGUMENT",
    "DEADLINE_EXCEEDED",
    "NOT_FOUND",
    "ALREADY_EXISTS",
    "PERMISSION_DENIED",
    "RESOURCE_EXHAUSTED",
    "FAILED_PRECONDITION",
    "ABORTED",
    "OUT_OF_RANGE",
    "UNIMPLEMENTED",
    "INTERNAL",
    "UNAVAILABLE",
    "DATA_LOSS",
    "UNAUTHENTICATED",
];

/// The durations of calls. Only known methods are measured, so the labels are bounded. Clones share
/// their state.
#[derive(Clone, Debug)]
pub struct CallMetrics(Histograms);

impl Default for CallMetrics {
    fn default() -> Self {
        Self(histograms(
            "bbb_rpc_seconds",
            "Duration of the gRPC calls of clients, to the end of the response.",
            // A ServiceMonitor of the Prometheus operator overwrites the label `service`, so
            // `rpc_service` repeats it.
            &["service", "rpc_service", "method", "code"],
            &REQUEST_SECONDS,
        ))
    }
}

impl CallMetrics {
    /// Adds the histograms.
    pub fn add_to(&self, scrape: &mut Scrape) {
        scrape.add(&self.0);
    }

    pub(crate) fn start(&self, kind: CallKind) -> CallTimer {
        CallTimer { metrics: self.clone(), kind, began: Instant::now(), code: Code::Cancelled }
    }
}

/// One call. It is counted when this is dropped: as cancelled, unless a status was sent.
pub(crate) struct CallTimer {
    metrics: CallMetrics,
    kind: CallKind,
    began: Instant,
    code: Code,
}

impl CallTimer {
    /// Records the status in the response's headers or trailers, if they have one.
    pub(crate) fn record_status(&mut self, headers: &HeaderMap) {
        if let Some(status) = headers.get("grpc-status") {
            self.code = Code::from_bytes(status.as_bytes());
        }
    }
}

impl Drop for CallTimer {
    fn drop(&mut self) {
        let CallKind { service, method, .. } = self.kind;
        let labels = [service, service, method, CODES[self.code as usize]];
        self.metrics.0.with_label_values(&labels).observe(self.began.elapsed().as_secs_f64());
    }
}
