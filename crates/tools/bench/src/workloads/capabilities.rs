//! The workload for GetCapabilities, which measures the cost of the smallest call.

use std::sync::Arc;

use bbb_dyn_async::dyn_async;

use super::spec::{Requirement, WorkloadSpec};
use crate::driver::{MeasurementLimits, Preparation, PreparedWorkload, Workload};
use crate::failure::Failure;
use crate::target::Target;

struct GetCapabilities;

pub(super) fn spec() -> WorkloadSpec {
    WorkloadSpec::new("get-capabilities", "GetCapabilities", GetCapabilities)
        .needs(Requirement::GrpcOnly)
        .default_concurrency(&[64])
}

#[dyn_async]
impl Workload for GetCapabilities {
    async fn prepare(&self, _: &Target, _: &MeasurementLimits) -> Preparation {
        Ok(Arc::new(Self))
    }
}

#[dyn_async]
impl PreparedWorkload for GetCapabilities {
    async fn call(&self, target: &Target, _: u64) -> Result<u64, Failure> {
        match target.capabilities().await?.cache_capabilities {
            Some(_) => Ok(0),
            None => Err(Failure::bad_response("no cache capabilities")),
        }
    }
}
