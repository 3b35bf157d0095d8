//! Takes a worker out when other workers pass the very actions that it fails or is slow at.
//!
//! Failures alone prove nothing, because a commit may be broken. So after a few in a row the worker *pauses*, and its
//! further failures run once more elsewhere. If one fails there too, the worker is cleared, and may fail more before the
//! next pause. If it passes, or a backup overtakes the worker, that is a *strike*. After two strikes the worker is *out*
//! for some time. Then it is *on trial*, with one task at a time, until it has passed a few.
//!
//! At most a third of the workers are held back, and never the last of a pool.

use std::time::Duration;

use bbb_sync::{Backoff, OrBug as _};

use super::{Core, Now, PoolId, WorkerId, queue::Seq, worker::GrantState};
use crate::{Kind, Measurement};

/// How many failures in a row are reported without a doubt. Each clearance quadruples that, for [`CLEARED_FOR`].
const TOLERATED_FAILURES: u32 = 2;
const CLEARED_FOR: Duration = Duration::from_mins(10);
/// The longest that a worker waits for the outcome of a run elsewhere.
const PAUSE: Duration = Duration::from_secs(10);
pub(super) const STRIKES: u32 = 2;
/// How long a worker is out, the first and each further time.
const OUT_FOR: Backoff = Backoff::new(Duration::from_secs(30), Duration::from_mins(10));
const TRIAL_PASSES: u32 = 3;

/// What the scheduler has against one worker.
#[derive(Debug, Default)]
pub(super) struct Health {
    /// The commands that have failed since the last pass of `mnemonic`.
    failures: u32,
    strikes: u32,
    /// That of the last failure or strike. A missing tool leaves other mnemonics alone, so their passes mean nothing.
    mnemonic: Option<Kind>,
    /// How often it was cleared, and when last.
    clearances: (u32, Duration),
    paused_until: Option<Duration>,
    out_until: Option<Duration>,
    /// Why it is out or on trial.
    pub(super) trouble: Option<&'static str>,
    outs: u32,
    trial_passes: u32,
}

impl Health {
    pub(super) fn is_trusted(&self) -> bool {
        self.trouble.is_none() && self.paused_until.is_none()
    }

    pub(super) const fn is_out(&self) -> bool {
        self.out_until.is_some()
    }

    /// How many tasks the worker may have, if its health limits that.
    pub(super) fn max_tasks(&self) -> Option<usize> {
        if self.due_at().is_some() { Some(0) } else { self.trouble.map(|_| 1) }
    }

    /// When its pause or its time out ends.
    pub(super) fn due_at(&self) -> Option<Duration> {
        self.paused_until.into_iter().chain(self.out_until).min()
    }

    fn tolerates(&self, now: Duration) -> bool {
        let (count, last) = self.clearances;
        let factor = if now < last + CLEARED_FOR { 4u32.saturating_pow(count) } else { 1 };
        self.is_trusted() && self.failures <= TOLERATED_FAILURES.saturating_mul(factor)
    }

    fn passed(&mut self, mnemonic: Kind) {
        if self.mnemonic == Some(mnemonic) {
            self.failures = 0;
            self.strikes = 0;
        }
        if self.trouble.is_some() && !self.is_out() {
            self.trial_passes += 1;
            self.trouble = self.trouble.filter(|_| self.trial_passes < TRIAL_PASSES);
        }
    }
}

impl Core {
    /// Judges a command that has ended on the worker `id`. Returns true if it is to run again, in place of being reported.
    pub(super) fn judge(&mut self, now: Now, id: WorkerId, seq: Seq, run: Measurement) -> bool {
        let Some(operation) = self.operations.get_mut(&seq).or_bug() else { return false };
        let mnemonic = Kind::of_mnemonic(&operation.key.instance, &operation.description);
        let was_late = self.overdue.contains_key(&seq) || operation.backup.is_some();
        let pool = operation.pool;
        let doubted = operation.doubted.take();
        let other = doubted.filter(|doubted| *doubted != id);
        let Some(worker) = self.workers.get_mut(&id).or_bug() else { return false };
        if run.has_passed {
            if !was_late {
                worker.health.passed(mnemonic);
            }
            if let Some(other) = other {
                self.contradict(
                    now,
                    other,
                    seq,
                    "actions that failed on it passed on other workers",
                );
            }
            return false;
        }
        if let Some(other) = other {
            self.clear(now, other);
            return false;
        }
        worker.health.mnemonic = Some(mnemonic);
        worker.health.failures = worker.health.failures.saturating_add(1);
        if worker.health.tolerates(now.since_start)
            || !self.has_other_member(pool, id)
            || !self.may_hold_back(id)
        {
            return false;
        }
        self.hold_back(now, id, |health| health.paused_until = Some(now.since_start + PAUSE));
        let name = self.worker_name(id);
        let Some(operation) = self.operations.get_mut(&seq).or_bug() else { return false };
        operation.doubted = Some(id);
        operation.failed_on = Some(name);
        operation.is_retry = true;
        true
    }

    /// Gives a worker a strike for the operation `seq`, which has passed elsewhere.
    pub(super) fn contradict(&mut self, now: Now, id: WorkerId, seq: Seq, trouble: &'static str) {
        let may_hold_back = self.may_hold_back(id);
        let Some(operation) = self.operations.get(&seq).or_bug() else { return };
        let Some(health) = self.workers.get_mut(&id).map(|worker| &mut worker.health) else {
            return;
        };
        health.mnemonic = Some(Kind::of_mnemonic(&operation.key.instance, &operation.description));
        health.strikes = health.strikes.saturating_add(1);
        if health.is_out() {
            return;
        }
        if !may_hold_back || health.strikes < STRIKES && health.trouble.is_none() {
            return self.end_pause(now, id);
        }
        self.hold_back(now, id, |health| {
            health.out_until = Some(now.since_start + OUT_FOR.delay(health.outs));
            health.outs = health.outs.saturating_add(1);
            health.trouble = Some(trouble);
            health.trial_passes = 0;
        });
        self.review_tasks_of(now, id);
    }

    /// Ends the pause and the time out that are over, or that a pool cannot afford. Returns whether any has ended.
    pub(super) fn review_health(&mut self, now: Now, id: WorkerId) -> bool {
        let Some(due_at) = self.workers.get(&id).and_then(|worker| worker.health.due_at()) else {
            return false;
        };
        let is_needed = !self.can_spare(id);
        let Some(worker) = self.workers.get_mut(&id).or_bug() else { return false };
        for until in [&mut worker.health.paused_until, &mut worker.health.out_until] {
            until.take_if(|until| is_needed || *until <= now.since_start);
        }
        is_needed || due_at <= now.since_start
    }

    /// The action that a worker has failed has failed elsewhere too.
    fn clear(&mut self, now: Now, id: WorkerId) {
        let Some(health) = self.workers.get_mut(&id).map(|worker| &mut worker.health) else {
            return;
        };
        let (count, last) = health.clearances;
        health.clearances = (
            if now.since_start < last + CLEARED_FOR { count.saturating_add(1) } else { 1 },
            now.since_start,
        );
        health.failures = 0;
        self.end_pause(now, id);
    }

    /// The worker's timer then fills it. A fill here could come in the middle of another transition.
    fn end_pause(&mut self, now: Now, id: WorkerId) {
        if let Some(until) =
            self.workers.get_mut(&id).and_then(|worker| worker.health.paused_until.as_mut())
        {
            *until = now.since_start;
            self.update_worker_timer(id);
        }
    }

    /// Applies `change`, which stops the worker from taking tasks, and takes back those that it has not started.
    fn hold_back(&mut self, now: Now, id: WorkerId, change: impl FnOnce(&mut Health)) {
        let Some(worker) = self.workers.get_mut(&id).or_bug() else { return };
        change(&mut worker.health);
        let reserved = worker.reserved;
        let prefetched = worker.prefetched().filter(|(_, grant)| {
            grant.recalled_for.is_none() && matches!(grant.state, GrantState::For(_))
        });
        for (lease, _) in prefetched.collect::<Vec<_>>() {
            self.recall(id, lease, id);
        }
        if let Some(reserved) = reserved {
            self.end_reservation(now, reserved.pool);
        }
        self.update_worker_timer(id);
        self.index(id);
    }

    fn may_hold_back(&self, id: WorkerId) -> bool {
        let others = self
            .workers
            .iter()
            .filter(|(other, worker)| **other != id && !worker.health.is_trusted());
        others.count() < (self.workers.len() / 3).max(1) && self.can_spare(id)
    }

    /// Whether each of the worker's pools that has work has another trusted worker.
    fn can_spare(&self, id: WorkerId) -> bool {
        let Some(worker) = self.workers.get(&id) else { return false };
        let has_work =
            |pool: &&PoolId| self.pools.get(pool).is_some_and(|pool| pool.operations > 0);
        worker.pools.iter().filter(has_work).all(|pool| self.has_other_member(*pool, id))
    }

    fn has_other_member(&self, pool: PoolId, id: WorkerId) -> bool {
        let mut others = self.workers.iter().filter(|(other, _)| **other != id);
        others.any(|(_, worker)| worker.health.is_trusted() && worker.pools.contains(&pool))
    }
}
