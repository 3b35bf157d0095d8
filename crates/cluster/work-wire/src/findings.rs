//! Converts a worker's health findings to and from protobuf, for its reports and the scheduler's
//! snapshots.

use bbb_scheduler::findings::WorkerFindings;

use crate::proto;

impl From<WorkerFindings> for proto::Findings {
    fn from(findings: WorkerFindings) -> Self {
        Self { causes: findings.into_iter().collect() }
    }
}

impl From<proto::Findings> for WorkerFindings {
    fn from(message: proto::Findings) -> Self {
        message.causes.into_iter().collect()
    }
}
