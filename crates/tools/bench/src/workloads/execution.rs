//! Execution workloads: no-op, cached, large inputs, build-like and deduplicated actions.

mod action;
mod build;
mod inputs;
mod merge;
mod noop;

use std::sync::Arc;

use bbb_reapi::proto::reapi::{Platform, platform::Property};

use super::spec::{Requirement, WorkloadSpec};
use crate::args::Args;
use crate::payload::BlobSource;
use action::ActionFactory;

pub(super) fn specs(args: &Args, source: &Arc<BlobSource>) -> Vec<WorkloadSpec> {
    let factory = ActionFactory { source: Arc::clone(source), platform: platform(args) };
    let noop = WorkloadSpec::new(
        "execute-noop",
        "new action that does nothing, executed",
        noop::Noop(factory.clone()),
    );
    let mut specs = vec![
        WorkloadSpec::new(
            "execute-cached",
            "action answered from the cache by Execute",
            noop::Cached(factory.clone()),
        )
        .default_concurrency(&[64]),
        WorkloadSpec::new(
            "execute-inputs-1000",
            "action with 1,000 input files, one of them changed",
            inputs::Inputs::new(&factory, /* files */ 1_000, /* outputs */ 0),
        )
        .calls(300),
        WorkloadSpec::new(
            "execute-inputs-10000",
            "action with 10,000 input files, one of them changed",
            inputs::Inputs::new(&factory, /* files */ 10_000, /* outputs */ 0),
        )
        .calls(100),
        WorkloadSpec::new(
            "execute-outputs-1000",
            "as execute-inputs-1000, and writes 201 new files",
            inputs::Inputs::new(&factory, /* files */ 1_000, /* outputs */ 201),
        )
        .calls(100),
        WorkloadSpec::new(
            "execute-outputs-10000",
            "as execute-inputs-10000, and writes 201 new files",
            inputs::Inputs::new(&factory, /* files */ 10_000, /* outputs */ 201),
        )
        .calls(100),
        WorkloadSpec::new(
            "build-like",
            "FindMissing, 3 uploads, 20 ms of work, 1 download",
            build::Build(factory.clone()),
        )
        .default_concurrency(&[8])
        .calls(4_000),
        WorkloadSpec::new("merge", "equal actions at once, 50 ms of work", merge::Merge(factory))
            .default_concurrency(&[64])
            .calls(64 * 20),
    ];
    specs = specs.into_iter().map(|spec| spec.needs(Requirement::Execution)).collect();
    specs.insert(
        0,
        noop.needs(Requirement::Spawn).default_concurrency(&[1, 8, 64, 256]).calls(4_000),
    );
    specs
}

/// The `--platform` properties, sorted as the specification requires.
fn platform(args: &Args) -> Option<Platform> {
    let mut properties: Vec<Property> = args
        .platform
        .iter()
        .map(|(name, value)| Property { name: name.clone(), value: value.clone() })
        .collect();
    properties.sort_by(|a, b| (&a.name, &a.value).cmp(&(&b.name, &b.value)));
    (!properties.is_empty()).then_some(Platform { properties })
}
