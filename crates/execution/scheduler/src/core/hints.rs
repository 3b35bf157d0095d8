//! Handles routing hints: platform properties that restrict the choice of worker only if some
//! worker offers them.
//!
//! Hints that no worker offers are removed before an operation's action queue is chosen, so a hint
//! with many values (`persistentWorkerKey`) does not create many queues.

use std::collections::BTreeSet;

use bbb_platform::{Routing, offered_or_obeyed, routing};

use super::WorkerId;
use crate::Platform;

/// The hints that workers offer: name, value and worker.
#[derive(Debug, Default)]
pub(super) struct OfferedHints(BTreeSet<(String, String, WorkerId)>);

impl OfferedHints {
    pub(super) fn add(&mut self, worker: WorkerId, offered: &Platform) {
        let hints = offered.iter().filter(|(name, value)| {
            matches!(routing(name, value), Routing::IfOffered | Routing::IfOfferedElseObeyed)
        });
        self.0.extend(hints.map(|(name, value)| (name.to_owned(), value.to_owned(), worker)));
    }

    pub(super) fn remove(&mut self, worker: WorkerId) {
        self.0.retain(|(.., other)| *other != worker);
    }

    /// The properties of `submitted` that restrict the choice of worker. Hints are kept only as far
    /// as one worker offers them together and `can_run` the operation, so a hint never makes an
    /// operation unschedulable.
    pub(super) fn requirement(
        &self,
        submitted: Platform,
        can_run: impl Fn(WorkerId, &Platform) -> bool,
    ) -> Platform {
        let routed =
            |how| submitted.iter().filter(move |(name, value)| routing(name, value) == how);
        if routed(Routing::Required).count() == submitted.iter().count() {
            return submitted;
        }
        let mut requirement: Platform = routed(Routing::Required).map(owned).collect();
        let with =
            |requirement: &Platform, pair| requirement.iter().map(owned).chain([pair]).collect();
        let narrowed = |requirement: &Platform, hint| {
            let mut workers = self.workers_offering(hint).peekable();
            workers.peek()?;
            let narrowed = with(requirement, owned(hint));
            workers.any(|worker| can_run(worker, &narrowed)).then_some(narrowed)
        };
        // These name an image or a user. If no worker offers the value as its own, any worker that
        // can run images will do.
        for hint @ (name, value) in routed(Routing::IfOfferedElseObeyed) {
            requirement = narrowed(&requirement, hint)
                .unwrap_or_else(|| with(&requirement, offered_or_obeyed(name, value)));
        }
        for hint in routed(Routing::IfOffered) {
            requirement = narrowed(&requirement, hint).unwrap_or(requirement);
        }
        requirement
    }

    fn workers_offering(&self, (name, value): (&str, &str)) -> impl Iterator<Item = WorkerId> {
        let key = |worker| (name.to_owned(), value.to_owned(), WorkerId(worker));
        self.0.range(key(0)..=key(u64::MAX)).map(|(.., worker)| *worker)
    }
}

fn owned((name, value): (&str, &str)) -> (String, String) {
    (name.to_owned(), value.to_owned())
}
