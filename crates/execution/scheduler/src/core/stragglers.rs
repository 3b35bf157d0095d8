//! Runs a task a second time, on another worker, if it takes far longer than its kind has before.
//!
//! Such a task is *overdue*, and its second run is its *backup*. The first of the two to pass ends the operation. A backup
//! takes only an idle slot, with two exceptions that let a busy cluster find a bad worker: as many very late tasks of each
//! worker as can take it out, and all tasks of a worker that was taken out. Only actions without the network are run twice.

use std::time::Duration;

use bbb_sync::OrBug as _;

use super::{
    Core, Effect, Now, WorkerId,
    health::STRIKES,
    operation::{Leased, Phase},
    queue::Seq,
    worker::{Grant, GrantState, Vacancy, Worker},
};
use crate::{AttemptId, End, Outcome, Progress, ToWorker};

/// A task is overdue when it has had its slot this much longer than twice the longest of its kind.
pub(super) const OVERDUE_MARGIN: Duration = Duration::from_secs(2);
/// How many overdue tasks are considered for a slot.
const MAX_CONSIDERED: usize = 32;

impl Core {
    /// Checks whether a leased operation is overdue, and says when to check again.
    pub(super) fn review_task(&mut self, now: Now, seq: Seq, leased: Leased) {
        let Some(operation) = self.operations.get_mut(&seq).or_bug() else { return };
        let Some(worker) = self.workers.get(&leased.worker).or_bug() else { return };
        let Some(grant) = worker.grants.get(&leased.lease).or_bug() else { return };
        let held = now.since_start.saturating_sub(grant.since);
        let limit =
            self.history.longest(operation.action()).map(|longest| 2 * longest + OVERDUE_MARGIN);
        let pause = match limit.filter(|_| !worker.waits(leased.lease)) {
            _ if worker.health.is_out() => None,
            Some(limit) => limit.checked_sub(held).filter(|rest| !rest.is_zero()),
            None => Some((held / 4).max(OVERDUE_MARGIN / 2)),
        };
        operation.review_at = pause.map(|pause| now.since_start + pause);
        let pool = operation.pool;
        self.update_timer(seq);
        if pause.is_some() {
            return;
        }
        self.overdue.insert(seq, now.since_start + held);
        let Some(pool) = self.pools.get(&pool).or_bug() else { return };
        let mut others = pool.free.iter().chain(&pool.spare).map(|load| load.worker);
        if let Some(other) = others.find(|other| *other != leased.worker) {
            self.fill(now, other);
        }
    }

    /// Has the tasks of a worker that was taken out reviewed at once, by their timers.
    pub(super) fn review_tasks_of(&mut self, now: Now, id: WorkerId) {
        let Some(worker) = self.workers.get(&id).or_bug() else { return };
        let started = worker.grants.iter().filter(|(lease, _)| !worker.waits(**lease));
        for seq in started.filter_map(|(_, grant)| grant.operation()).collect::<Vec<_>>() {
            if let Some(at) = self.operations.get_mut(&seq).and_then(|it| it.review_at.as_mut()) {
                *at = now.since_start;
                self.update_timer(seq);
            }
        }
    }

    /// Gives a worker the backups that it should run.
    pub(super) fn grant_backups(&mut self, now: Now, id: WorkerId) {
        while let Some(seq) = self.next_backup(now, id) {
            self.overdue.remove(&seq);
            let lease = self.next_lease();
            let Some(operation) = self.operations.get_mut(&seq).or_bug() else { return };
            let Some(pool) = self.pools.get(&operation.pool).or_bug() else { return };
            let Some(worker) = self.workers.get_mut(&id).or_bug() else { return };
            let attempt_id =
                AttemptId::granted(operation.ids.first(), operation.attempt(), now.wall);
            let progress = Progress::Fetching;
            let backup = Leased {
                worker: id,
                lease,
                progress,
                since: now.wall,
                attempt_id,
                deadline: Duration::MAX,
            };
            operation.backup = Some(Box::new(backup));
            worker.add_grant(
                lease,
                Grant::new(GrantState::Backup(seq), operation.pool, pool.need(), now),
                false,
            );
            self.effects.push(Effect::Send(
                id,
                ToWorker::Run(lease, Box::new(operation.task(pool, attempt_id))),
            ));
        }
    }

    fn next_backup(&self, now: Now, id: WorkerId) -> Option<Seq> {
        let worker = self.workers.get(&id).filter(|_| !self.overdue.is_empty())?;
        if !worker.offer.is_isolated || !worker.health.is_trusted() {
            return None;
        }
        let has_queue = self.pools_of(worker).any(|pool| pool.most_urgent().is_some());
        let suits = |seq: &Seq, very_late_at: Duration| {
            let operation = self.operations.get(seq)?;
            let Phase::Leased(leased) = operation.phase else { return None };
            let holder = self.workers.get(&leased.worker).filter(|_| leased.worker != id)?;
            let pool = self
                .pools
                .get(&operation.pool)
                .filter(|_| worker.pools.contains(&operation.pool))?;
            let is_idle =
                worker.vacancy(operation.pool, pool.need())? == Vacancy::Slot && !has_queue;
            let is_probe =
                || very_late_at <= now.since_start && self.backups_for(holder) < STRIKES as usize;
            Some(operation.yields_at.is_none() && (is_idle || holder.health.is_out() || is_probe()))
        };
        let mut overdue = self.overdue.iter().take(MAX_CONSIDERED);
        overdue.find(|(seq, at)| suits(seq, **at) == Some(true)).map(|(seq, _)| *seq)
    }

    /// How many of a worker's tasks have a backup.
    fn backups_for(&self, worker: &Worker) -> usize {
        let operations =
            worker.grants.values().filter_map(|it| self.operations.get(&it.operation()?));
        operations.filter(|operation| operation.backup.is_some()).count()
    }

    /// Handles the end of a backup on the worker `id`, whose grant is released. Only one that has passed counts.
    pub(super) fn backup_ended(
        &mut self,
        now: Now,
        id: WorkerId,
        grant: Grant,
        outcome: Option<Outcome>,
    ) {
        let GrantState::Backup(seq) = grant.state else { return };
        let Some(operation) = self.operations.get_mut(&seq).or_bug() else { return };
        operation.backup = None;
        let passed = grant.measured.filter(|run| run.has_passed);
        let (Some(Outcome::Decided(result)), Some(run), Phase::Leased(first)) =
            (outcome, passed, &operation.phase)
        else {
            return;
        };
        let first = first.worker;
        self.learn(seq, run, now.since_start.saturating_sub(grant.since));
        self.index(id);
        self.contradict(now, first, seq, "it took far longer for actions than other workers did");
        self.end(now, seq, End::Decided(result));
        self.note_decided(seq, &self.worker_name(id));
    }

    /// Stops watching an operation that leaves its phase, and stops its backup.
    pub(super) fn drop_backup(&mut self, now: Now, seq: Seq) {
        let Some(operation) = self.operations.get_mut(&seq) else { return };
        operation.review_at = None;
        self.overdue.remove(&seq);
        if let Some(backup) = operation.backup.take() {
            self.revoke(now, *backup);
        }
    }
}
