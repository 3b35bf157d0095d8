//! The types that describe a likely cause of a slowdown. They are part of the JSON of `/trends` and
//! `/summary`.

use serde::Serialize;

/// A change, with the measurement that shows it.
#[derive(Debug, PartialEq, Serialize)]
pub struct Cause {
    /// What sort of thing changed.
    pub kind: CauseKind,
    /// Which one; see [`CauseKind`].
    pub name: String,
    /// What `values` measure, in words.
    pub measure: &'static str,
    /// The unit of `values`.
    pub unit: Unit,
    /// The usual value and the changed one.
    pub values: [u64; 2],
    /// If several commits fit about as well as the named one, the first and the last of them.
    pub range: Option<[String; 2]>,
    /// Whether `name` is that of a pool. An empty `name` alone is ambiguous: it is the default
    /// pool, or the reader may not see pools.
    #[serde(skip)]
    pub names_pool: bool,
}

/// What changed, from the most specific evidence to the least.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum CauseKind {
    /// The named worker is slower than the others.
    Node,
    /// The named pool lost slots.
    Slots,
    /// The slow builds use the named version of the client.
    ToolVersion,
    /// The slow builds have the named flag.
    FlagAdded,
    /// The slow builds lack the named flag.
    FlagRemoved,
    /// The actions of the named target take longer.
    Target,
    /// More actions miss the cache, for the named reason.
    CacheMisses,
    /// The slow builds are those of the named branch.
    Branch,
    /// The slow builds are those of the named user.
    User,
    /// Actions wait longer for the named pool.
    Queue,
    /// Fetching inputs takes longer.
    Fetching,
    /// Storing outputs takes longer.
    Uploading,
    /// Builds are slow from the named commit on.
    Commit,
    /// Loading and analysis take longer.
    Analysis,
    /// Commands run longer.
    Running,
    /// Builds take longer outside of the cluster.
    Client,
    /// No kind of build became slower, but the named slow kind became more frequent.
    Workload,
}

impl CauseKind {
    /// Whether it only says where the time went, and not what changed.
    pub fn is_unspecific(self) -> bool {
        matches!(self, Self::Running | Self::Client)
    }

    pub(super) fn is_infrastructure(self) -> bool {
        matches!(self, Self::Node | Self::Slots)
    }

    pub(super) fn with_measurement(
        self,
        name: &str,
        measure: &'static str,
        unit: Unit,
        values: [u64; 2],
    ) -> Cause {
        Cause {
            kind: self,
            name: name.to_owned(),
            measure,
            unit,
            values,
            range: None,
            names_pool: false,
        }
    }
}

/// The unit of a measurement.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Unit {
    /// Microseconds.
    Us,
    /// A number of things.
    Count,
    /// A percentage, from 0 to 100.
    Percent,
}
