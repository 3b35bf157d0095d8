//! [`WorkloadSpec`]: a workload of the load generator with its name, its defaults, and the server
//! features without which it is skipped.

use crate::driver::Workload;
use crate::target::Features;

/// The server features that a workload requires.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Requirement {
    /// Only gRPC, so the minimal server of `--ceiling` qualifies.
    GrpcOnly,
    /// Execution of no-op actions, which the ceiling server also supports.
    Spawn,
    /// A store.
    Store,
    /// A store that speaks zstd.
    Zstd,
    /// An action cache that clients may write.
    Results,
    /// Execution.
    Execution,
    /// Another node of the same cluster.
    Through,
    /// Another node, and an action cache that clients may write.
    ThroughResults,
}

impl Requirement {
    /// Whether the ceiling server can run the workload.
    pub(crate) const fn met_by_ceiling(self) -> bool {
        matches!(self, Self::GrpcOnly | Self::Spawn)
    }

    /// Whether `features` are enough.
    pub(crate) fn met_by(self, features: Features) -> bool {
        match self {
            Self::GrpcOnly | Self::Store => true,
            Self::Zstd => features.zstd,
            Self::Results => features.update_results,
            Self::Execution | Self::Spawn => features.execution,
            Self::Through => features.through,
            Self::ThroughResults => features.through && features.update_results,
        }
    }
}

/// A workload as `--list` shows it and `--only` selects it.
pub(crate) struct WorkloadSpec {
    pub(crate) name: String,
    /// A description of one call, for `--list`.
    pub(crate) about: String,
    pub(crate) needs: Requirement,
    /// Default for `--concurrency`.
    pub(crate) concurrency: &'static [u16],
    /// Default for `--count`.
    pub(crate) calls: u64,
    pub(crate) workload: Box<dyn Workload>,
}

impl WorkloadSpec {
    pub(super) fn new(
        name: impl Into<String>,
        about: impl Into<String>,
        workload: impl Workload + 'static,
    ) -> Self {
        Self {
            name: name.into(),
            about: about.into(),
            needs: Requirement::Store,
            concurrency: &[1],
            calls: u64::MAX,
            workload: Box::new(workload),
        }
    }

    pub(super) fn needs(self, needs: Requirement) -> Self {
        Self { needs, ..self }
    }

    pub(super) fn default_concurrency(self, concurrency: &'static [u16]) -> Self {
        Self { concurrency, ..self }
    }

    pub(super) fn calls(self, calls: u64) -> Self {
        Self { calls, ..self }
    }
}
