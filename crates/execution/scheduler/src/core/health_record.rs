//! The health state of one worker: its consecutive failures, and whether it is paused or
//! quarantined. `health.rs` has the rules.

use std::{sync::Arc, time::Duration};

use super::Now;
use crate::{ActionKey, ActionKind, Description, Platform};

/// How many consecutive failures do not yet make a worker suspect. Each needless pause quadruples
/// that, for [`CLEARED_FOR`].
const TOLERATED_FAILURES: u32 = 2;
const CLEARED_FOR: Duration = Duration::from_mins(10);

/// The evidence against one worker, and its suspension.
#[derive(Debug, Default)]
pub(super) struct Health {
    /// The commands that have failed since the last pass of `mnemonic`.
    pub(super) failures: u32,
    /// The mnemonic of the last failure. A missing tool leaves other mnemonics alone, so their
    /// passes mean nothing.
    pub(super) mnemonic: Option<ActionKind>,
    /// How many recent pauses ended with the worker being found healthy.
    pub(super) needless_pauses: u32,
    pub(super) cleared_at: Option<Duration>,
    /// Whether the worker gets no tasks until its health check ends.
    pub(super) is_paused: bool,
    pub(super) quarantine: Option<Quarantine>,
}

/// The state of a worker that has failed a health check and gets no tasks.
#[derive(Debug)]
pub(super) struct Quarantine {
    pub(super) trouble: &'static str,
    /// How many health checks in a row the worker has failed.
    pub(super) count: u32,
    /// The time and the trigger of the next health check; `None` during that check.
    pub(super) review: Option<(Duration, Trigger)>,
}

/// The action whose failure or delay has led to a health check.
#[derive(Clone, Debug)]
pub(super) struct Trigger {
    pub(super) key: Arc<ActionKey>,
    pub(super) description: Arc<Description>,
    pub(super) requirement: Platform,
}

impl Health {
    pub(super) const fn is_suspended(&self) -> bool {
        self.is_paused || self.quarantine.is_some()
    }

    /// Why the worker is quarantined.
    pub(super) fn trouble(&self) -> Option<&'static str> {
        self.quarantine.as_ref().map(|quarantine| quarantine.trouble)
    }

    /// When a quarantined worker gets its next health check.
    pub(super) fn due_at(&self) -> Option<Duration> {
        self.quarantine.as_ref()?.review.as_ref().map(|(at, _)| *at)
    }

    pub(super) fn was_cleared_within(&self, span: Duration, now: Now) -> bool {
        self.cleared_at.is_some_and(|at| now.since_start < at + span)
    }

    /// Counts a failure, and returns whether the worker is now suspect.
    pub(super) fn failed(&mut self, now: Now, mnemonic: ActionKind) -> bool {
        if !self.was_cleared_within(CLEARED_FOR, now) {
            self.needless_pauses = 0;
        }
        self.mnemonic = Some(mnemonic);
        self.failures = self.failures.saturating_add(1);
        self.failures > TOLERATED_FAILURES.saturating_mul(4u32.saturating_pow(self.needless_pauses))
    }
}
