//! Finds the day on which builds became slower, and what else changed then.
//!
//! The causes are correlations. They are ordered by how specific their evidence is.

mod cause;
mod cluster;
mod detect;
mod evidence;
mod inputs;
mod statistics;

use bbb_index::rollup::Histogram;
use rusqlite::{Connection, Result};
use serde::Serialize;

pub use cause::{Cause, CauseKind, Unit};
pub(crate) use cluster::slow_workers;
pub(crate) use detect::{Detector, window_of};

use crate::builds::Selection;
use crate::period::Day;
use detect::Window;
use evidence::Evidence;

/// The builds from one day on, compared with those before. Pairs are `[before, after]`.
#[derive(Debug, Serialize)]
pub struct Change {
    /// The first day after the change.
    pub day: Day,
    /// Whether builds became significantly slower.
    pub slower: bool,
    /// The number of builds compared.
    pub builds: [u64; 2],
    /// Their median wall time.
    pub p50_us: [u64; 2],
    /// What else changed, the most likely cause first. Empty unless `slower`.
    pub causes: Vec<Cause>,
}

pub(crate) fn explain(db: &Connection, selection: &Selection, window: &Window) -> Result<Change> {
    let evidence = Evidence::gather(db, selection, window)?;
    let mut causes = Vec::new();
    let like_for_like = evidence.slower_like_for_like();
    let slower = like_for_like || evidence.slower_overall();
    if like_for_like {
        causes.extend(cluster::causes(db, window, &evidence)?);
        causes.extend(inputs::setting(&evidence));
        // If the cluster explains the slowdown, the first commit after it is a coincidence.
        if !causes.iter().any(|cause| cause.kind.is_infrastructure()) {
            causes.extend(inputs::commit(&evidence));
        }
        causes.sort_by_key(|cause| cause.kind);
    } else if slower {
        causes.extend(inputs::workload(&evidence));
    }
    Ok(Change {
        day: Day(window[1].start),
        slower,
        builds: evidence.wall_us.each_ref().map(Histogram::count),
        p50_us: evidence.wall_us.each_ref().map(|times| times.percentile(50)),
        causes,
    })
}
