//! The list of the load generator's workloads. A workload is one kind of call, with the data that
//! it needs on the server and the check of each response.

mod action_cache;
mod bytestream;
mod capabilities;
mod cas;
mod execution;
mod spec;
mod through;
mod tree;

use std::sync::Arc;

use crate::args::Args;
use crate::payload::BlobSource;

pub(crate) use spec::WorkloadSpec;

/// Every workload, in the order in which they are run.
pub(crate) fn specs(args: &Args, source: &Arc<BlobSource>) -> Vec<WorkloadSpec> {
    let mut specs = vec![capabilities::spec()];
    specs.extend(cas::specs(args, source));
    specs.extend(tree::specs(source));
    specs.extend(bytestream::specs(args, source));
    specs.extend(action_cache::specs(source));
    specs.extend(execution::specs(args, source));
    // Omit these workloads from a default single-node run, or it would report them as skipped.
    if args.through.is_some() || args.list || !args.only.is_empty() {
        specs.extend(through::specs(args, source));
    }
    specs
}
