//! Reports what a worker's sandbox lacks, as health findings.

use bbb_health::{
    NodeHealth,
    kinds::{self, FindingKind},
};
use bbb_lifecycle::TaskGroup;

use super::summary::WorkerCapabilities;
use crate::sandbox::namespaces::NamespaceRefusal;

impl WorkerCapabilities {
    /// Reports missing namespaces, and all that [`Self::watch`] finds, to a node's `health`.
    pub(super) fn report_to(&self, health: &NodeHealth, tasks: &TaskGroup) {
        if let Some(NamespaceRefusal { cause, remedy }) = self.namespace_refusal.clone() {
            health.report_with_remedy(&kinds::NO_SANDBOX, cause, remedy);
        }
        let health = health.clone();
        self.watch(tasks, move |kind, cause| health.report(kind, cause));
    }

    /// Calls `report` if the sandbox lacks its service's cgroup, and after each of its tests of a
    /// bridge network. Nodes and external workers both use it.
    pub(super) fn watch(
        &self,
        tasks: &TaskGroup,
        report: impl Fn(&'static FindingKind, Option<String>) + Send + 'static,
    ) {
        if self.sandbox_features.cgroup_version.is_none()
            && let Some(unit) = bbb_sandbox::undelegated_service()
        {
            let cause = format!("systemd does not delegate the cgroup of {unit}");
            report(&kinds::NO_LIMITS, Some(cause));
        }
        let mut trials = self.bridge_trials.clone();
        tasks.spawn_until_stop("bridge health", async move {
            while trials.changed().await.is_ok() {
                report(&kinds::NO_BRIDGE, trials.borrow().clone().and_then(Result::err));
            }
        });
    }
}
