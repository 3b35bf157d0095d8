//! Decides where a result is cached, in the client's scope or for everybody, and attaches its
//! provenance.

use bbb_digest::Digest;
use bbb_store::{ActionResult, Provenance, Scoped, WithOffline};

use crate::coordinator::FinishedExecution;

/// The worker that produced a result, as its coordinator knows it.
#[derive(Clone, Copy, Debug)]
pub struct ResultWriter<'a> {
    /// Its name in the cluster.
    pub name: &'a str,
    /// The verified identity of an external worker; empty for a node's own worker.
    pub identity: &'a str,
    /// Whether the worker is trusted when it reports an execution as hermetic. Only then may its
    /// results be cached outside their client's scope.
    pub may_share: bool,
}

impl ResultWriter<'_> {
    /// The scope in which the result is cached; `None` if it is for everybody.
    pub(super) fn scope<'a>(
        self,
        FinishedExecution { task, facts, .. }: FinishedExecution<'a>,
    ) -> Option<&'a str> {
        let restrictions = &task.submission.key.restrictions;
        // A scoped client cannot forge a hermetic result, so its policy may let everybody have it.
        let is_shared = restrictions.shares && facts.is_hermetic && self.may_share;
        restrictions.scope.as_deref().filter(|_| !is_shared)
    }

    /// The key of the result in the action cache. A command that was denied the network gets a
    /// separate key, so that clients with the network are not served its result.
    pub(super) fn key(self, execution: FinishedExecution<'_>) -> Digest {
        let action = execution.task.submission.key.action;
        let action =
            if execution.facts.was_denied_network { WithOffline::key(action) } else { action };
        self.scope(execution).map_or(action, |scope| Scoped::key(scope, action))
    }

    /// The result as it is stored.
    pub(super) fn stored(
        self,
        FinishedExecution { task, facts, result }: FinishedExecution<'_>,
    ) -> ActionResult {
        let submission = &task.submission;
        let provenance = Provenance {
            identity: submission.description.identity.clone(),
            scope: submission.key.restrictions.scope.as_deref().unwrap_or_default().to_owned(),
            node: self.name.to_owned(),
            invocation: submission.invocation.to_string(),
            had_network: facts.had_network,
            persistent_tool: facts.warm.as_ref().map(|warm| warm.tool.clone()).unwrap_or_default(),
            worker_identity: self.identity.to_owned(),
            read_facts: facts.reuse_fingerprint().to_vec(),
            has_unique_exec_root: submission.requirement.contains(bbb_platform::UNIQUE_EXEC_ROOT),
            may_replace: !submission.accepts_cached,
            made_with: facts.made_with.clone(),
            ..Provenance::default()
        };
        let mut stored = result.clone();
        provenance.attach(&mut stored);
        stored
    }
}
