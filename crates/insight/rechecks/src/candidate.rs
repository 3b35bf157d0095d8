//! A result that was sampled for a recheck, with everything needed to submit its action again.

use std::sync::Arc;

use bbb_digest::{Digest, InstanceName};
use bbb_platform::{ADMITTED_BY, EXTERNAL, names::POOL};
use bbb_reapi::RequestMetadata;
use bbb_scheduler::{
    ActionKey, Description, Platform, RegistryCredentials, Restrictions, Submission,
};
use bbb_store::{ActionResult, Provenance, Scoped};
use bbb_tracker::{ResultSummary, ReusableResult};
use tokio::time::Instant;

use crate::warm::WarmResult;

pub(crate) struct Candidate {
    pub(crate) queued_at: Instant,
    pub(crate) key: ActionKey,
    pub(crate) metadata: RequestMetadata,
    /// Who produced the sampled result, and how.
    pub(crate) writer: Provenance,
    /// The sampled result, with which new executions are compared.
    pub(crate) cached: ResultSummary,
    /// A plain execution that a client has asked for. It saves the recheck its first execution.
    pub(crate) client_execution: Option<ResultSummary>,
    pub(crate) registry_credentials: Option<Arc<RegistryCredentials>>,
    /// For an action of a scope, the platform properties with which the policy has restricted it to
    /// certain workers. With `None`, it is routed like the action of a client without a scope.
    pub(crate) routing: Option<Platform>,
    /// Whether no row and no list may have the action's digest.
    pub(crate) is_private: bool,
}

impl Candidate {
    /// `None` for a cache hit that need not or must not be rechecked.
    pub(crate) fn of_hit(
        key: &ActionKey,
        metadata: &RequestMetadata,
        result: &ActionResult,
    ) -> Option<Self> {
        let ActionKey { action, restrictions, .. } = key;
        let writer = Provenance::of(result).unwrap_or_default();
        // A result that only its own scope reads can harm nobody else, and needs no recheck.
        let is_own_scope = restrictions.scope.as_deref() == Some(&writer.scope)
            || writer.reused.as_ref().is_some_and(|reused| !reused.scope.is_empty());
        // The policy may confine the actions of scopes to external workers. If such a worker
        // (`worker_identity`) made the result, the recheck could run untrusted code on a node, so
        // it is skipped until a client without a scope requests the same action.
        let is_between_scopes = restrictions.scope.is_some() && !writer.scope.is_empty();
        // Rechecks have no network, so they cannot reproduce a result that had it.
        if is_own_scope
            || is_between_scopes && !writer.worker_identity.is_empty()
            || writer.had_network
        {
            return None;
        }
        Some(Self {
            is_private: false,
            queued_at: Instant::now(),
            key: recheck_key(key),
            metadata: metadata.clone(),
            writer,
            cached: ResultSummary::of(*action, &metadata.mnemonic, result),
            client_execution: None,
            registry_credentials: None,
            routing: is_between_scopes.then(Platform::default),
        })
    }

    pub(crate) fn of_persistent_worker(
        warm @ WarmResult { submission, result, tool, .. }: WarmResult<'_>,
    ) -> Self {
        let writer = Provenance {
            identity: submission.description.identity.clone(),
            scope: warm.scope().to_owned(),
            persistent_tool: tool.to_owned(),
            ..Provenance::default()
        };
        let mut candidate = Self::of_submission(submission, result, writer);
        candidate.writer.node.clone_from(&candidate.cached.worker);
        candidate
    }

    fn of_submission(submission: &Submission, result: &ActionResult, writer: Provenance) -> Self {
        let Description { target, mnemonic, .. } = (*submission.description).clone();
        let metadata = RequestMetadata { target, mnemonic, ..RequestMetadata::default() };
        let cached = ResultSummary::of(submission.key.action, &metadata.mnemonic, result);
        let key = recheck_key(&submission.key);
        let registry_credentials = submission.registry_credentials.clone();
        let routing = (submission.requirement.iter()).filter(|&(name, value)| {
            (name, value) == EXTERNAL || [ADMITTED_BY, POOL].contains(&name)
        });
        let routing = Platform::default().with(routing);
        let routing = (submission.key.restrictions.scope.is_some()).then_some(routing);
        Self {
            queued_at: Instant::now(),
            key,
            metadata,
            writer,
            cached,
            client_execution: None,
            registry_credentials,
            routing,
            is_private: submission.description.source == bbb_tracker::PRIVATE_SOURCE,
        }
    }

    pub(crate) fn id(&self) -> (InstanceName, Digest) {
        (self.key.instance.clone(), self.key.action)
    }

    /// Whether the result was reused or came from a persistent worker. Such a shortcut keeps giving
    /// wrong results until it is banned, so its recheck is urgent.
    pub(crate) fn used_shortcut(&self) -> bool {
        !self.writer.persistent_tool.is_empty() || self.writer.reused.is_some()
    }

    pub(crate) fn of_reuse(
        submission: &Submission,
        ReusableResult { result, .. }: &ReusableResult,
    ) -> Self {
        Self::of_submission(submission, result, Provenance::of(result).unwrap_or_default())
    }

    /// For a reused result, the action that produced it.
    pub(crate) fn original(&self) -> Option<ActionKey> {
        let original = self.writer.reused.as_ref()?.original.as_ref()?;
        let action = bbb_reapi::digest(self.key.action.function(), original).ok()?;
        Some(ActionKey { action, ..self.key.clone() })
    }
}

/// The key under which the action of `key` runs again. Its scope is reserved for rechecks, so the
/// new result replaces none that clients read.
fn recheck_key(key: &ActionKey) -> ActionKey {
    let restrictions = Restrictions::of_check(Scoped::RECHECK);
    ActionKey { restrictions, ..key.clone() }
}
