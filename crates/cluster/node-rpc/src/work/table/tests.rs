//! Tests of the table of accepted operations: scripts of client requests and scheduler messages,
//! checked against what the table sends and publishes.
//!
//! `sent` shows messages as text, in which `a` and `b` are the ids `A` and `B`. The worker `gone`
//! is not a member of the cluster. `executing` takes an id, a worker and the attempt number. The
//! last argument of `on_peer_lookup` says whether the accepting node may still resubmit the
//! operation.
//!
//! `start_lookup` stands for a client that begins to watch. Only an unknown operation is then
//! *looked up*, at the scheduler and at the other nodes. One that another node hands over with its
//! submission is *adopted*.

use std::assert_matches;

use bbb_digest::{Digest, Function, InstanceName};
use bbb_scheduler::{End, InlineBlobs, Progress, SubmissionKind};

use super::*;
use crate::work::{FoundOperation, FromScheduler, ToScheduler};

const A: OperationId = OperationId(0xa);
const B: OperationId = OperationId(0xb);

fn submission(name: &str) -> Submission {
    let action = Digest::of(Function::Sha256, name.as_bytes());
    Submission::of(ActionKey::new(InstanceName::default(), action))
}

fn at(seconds: u64) -> Duration {
    Duration::from_secs(seconds)
}

fn table() -> OperationTable {
    OperationTable::new(TableLimits::default())
}

/// A connected table that has accepted and submitted `a`.
fn accepted() -> OperationTable {
    let mut table = table();
    table.connected(at(0));
    assert_eq!(table.accept(SystemTime::UNIX_EPOCH, A, submission("a")), Ok(A));
    assert_eq!(sent(&mut table), ["submit a"]);
    table.take_effects();
    table
}

/// Drains the pending messages, as text.
fn sent(table: &mut OperationTable) -> Vec<String> {
    let next = || table.next_message(|name| name != "gone");
    std::iter::from_fn(next).map(|message| describe(&message)).collect()
}

fn describe(message: &ToScheduler) -> String {
    match message {
        ToScheduler::Alive => "alive".into(),
        ToScheduler::Submit(submission) => {
            let known = submission.known.as_ref().unwrap();
            let held = known.assigned_worker.as_ref().map(|worker| format!(" held by {worker}"));
            let history = known.attempts.iter().map(|attempt| format!(", {attempt}"));
            let id = known.id.0;
            format!("submit {id:x}{}{}", held.unwrap_or_default(), history.collect::<String>())
        }
        ToScheduler::Watch(id) => format!("watch {:x}", id.0),
        ToScheduler::Unwatch(id, Absence::MayReturn) => format!("unwatch {:x}", id.0),
        ToScheduler::Unwatch(id, Absence::Left) => format!("left {:x}", id.0),
        ToScheduler::Cancel(id) => format!("cancel {:x}", id.0),
        ToScheduler::Forget(id) => format!("forget {:x}", id.0),
    }
}

fn state(id: OperationId, stage: Stage) -> Arc<OperationState> {
    let key = Arc::new(submission("a").key);
    let queued_at = SystemTime::UNIX_EPOCH;
    Arc::new(OperationState {
        id,
        key,
        invocation: "".into(),
        description: Default::default(),
        priority: 0,
        queued_at,
        drains: 0,
        discarded_executions: Vec::new(),
        estimate: None,
        stage,
    })
}

fn executing(id: OperationId, worker: &str, attempt: u32) -> Arc<OperationState> {
    let since = SystemTime::UNIX_EPOCH;
    let progress = Progress::Running;
    state(
        id,
        Stage::Executing {
            worker: worker.into(),
            progress,
            attempt,
            since,
            attempt_id: None,
            activity: None,
        },
    )
}

fn ended(id: OperationId, outcome: &'static str) -> Arc<OperationState> {
    let end = End::Decided(outcome.into());
    state(id, Stage::Completed { at: SystemTime::UNIX_EPOCH, end })
}

fn report_state(
    table: &mut OperationTable,
    seconds: u64,
    id: OperationId,
    state: &Arc<OperationState>,
) {
    table.on_message(at(seconds), FromScheduler::State(id, Arc::clone(state)));
}

#[test]
fn unfinished_operations_are_resubmitted_to_each_new_scheduler() {
    let mut table = accepted();
    table.accept(SystemTime::UNIX_EPOCH, B, submission("b")).unwrap();
    report_state(&mut table, 1, A, &executing(A, "w", 1));
    table.disconnected();
    assert!(!table.has_pending_messages());
    // B was never sent; A names the worker that had it.
    table.connected(at(2));
    assert_eq!(sent(&mut table), ["submit a held by w", "submit b"]);
    report_state(&mut table, 3, A, &executing(A, "gone", 2));
    report_state(&mut table, 3, B, &ended(B, "done"));
    table.connected(at(4));
    assert_eq!(sent(&mut table), ["submit a, worker w did not finish it"]);
    report_state(&mut table, 5, A, &ended(A, "done"));
    table.connected(at(6));
    assert!(sent(&mut table).is_empty());
    assert_eq!(table.counts(), OperationCounts { unfinished: 0, ended: 2 });
}

#[test]
fn identical_action_merges_and_raises_the_priority() {
    let mut table = accepted();
    let again = submission("a");
    assert_eq!(table.accept(SystemTime::UNIX_EPOCH, B, again.clone()), Ok(A));
    assert!(sent(&mut table).is_empty());
    let urgent = Submission { priority: -5, ..again.clone() };
    assert_eq!(table.accept(SystemTime::UNIX_EPOCH, B, urgent), Ok(A));
    match table.next_message(|_| true) {
        Some(ToScheduler::Submit(submission)) => assert_eq!(submission.priority, -5),
        other => panic!("{other:?}"),
    }
    let c = OperationId(0xc);
    let alone = Submission { mergeable: false, ..again.clone() };
    assert_eq!(table.accept(SystemTime::UNIX_EPOCH, B, alone), Ok(B));
    report_state(&mut table, 1, A, &ended(A, "done"));
    assert_eq!(table.accept(SystemTime::UNIX_EPOCH, c, again.clone()), Ok(c));
    // New submissions do not merge with a cancelled operation.
    table.cancel(c);
    let d = OperationId(0xd);
    assert_eq!(table.accept(SystemTime::UNIX_EPOCH, d, again), Ok(d));
}

#[test]
fn state_is_published_under_the_id_of_the_client() {
    let mut table = accepted();
    report_state(&mut table, 1, A, &executing(B, "w", 1));
    assert_eq!(table.take_effects(), [TableEffect::Publish(executing(A, "w", 1))]);
}

#[test]
fn unwatched_operation_is_reported_and_then_dropped() {
    let mut table = accepted();
    table.unwatched(at(1), A, Absence::MayReturn);
    assert_eq!(sent(&mut table), ["unwatch a"]);
    table.start_lookup(at(2), A).unwrap();
    assert_eq!(sent(&mut table), ["watch a"]);
    table.unwatched(at(3), A, Absence::MayReturn);
    table.start_lookup(at(3), A).unwrap();
    assert!(sent(&mut table).is_empty(), "nothing has changed");
    table.unwatched(at(3), A, Absence::MayReturn);
    table.connected(at(4));
    assert_eq!(sent(&mut table), ["submit a", "unwatch a"]);
    // Unwatched since 3 s, and retained for 60 s (`UNWATCHED_RETENTION`).
    table.tick(at(62));
    assert_eq!(table.counts().unfinished, 1);
    table.tick(at(63));
    assert_eq!(table.counts().unfinished, 0);
    assert_eq!(table.take_effects(), [TableEffect::Forget(A)]);
    assert_eq!(table.next_deadline(), None);
}

#[test]
fn cancel_and_forget_are_resent_to_the_next_scheduler() {
    let mut table = accepted();
    assert!(table.cancel(A) && table.forget(A));
    assert_eq!(sent(&mut table), ["cancel a", "forget a"]);
    table.connected(at(1));
    assert_eq!(sent(&mut table), ["submit a", "cancel a", "forget a"]);
    report_state(&mut table, 2, A, &ended(A, ""));
    let effects = table.take_effects();
    assert_eq!(effects, [TableEffect::Publish(ended(A, "")), TableEffect::Forget(A)]);
    assert!(!table.cancel(A) && !table.forget(A));
}

#[test]
fn refused_operation_is_retried_with_exponential_backoff() {
    let mut table = accepted();
    let mut now = at(1);
    for backoff_ms in [500, 1000, 2000, 4000, 8000, 10_000, 10_000] {
        table.on_message(now, FromScheduler::Refused(A, "full".into()));
        assert!(sent(&mut table).is_empty());
        let due = table.next_deadline().unwrap();
        assert_eq!((due - now).as_millis(), backoff_ms);
        now = due;
        table.tick(now);
        assert_eq!(sent(&mut table), ["submit a"]);
    }
    // An operation that the scheduler has lost is retried too.
    report_state(&mut table, 50, A, &executing(A, "w", 1));
    table.on_message(at(51), FromScheduler::Unknown(A));
    table.tick(at(52));
    assert_eq!(sent(&mut table), ["submit a held by w"]);
}

#[test]
fn unknown_operation_is_looked_up() {
    let mut table = table();
    table.connected(at(0));
    table.start_lookup(at(1), A).unwrap();
    assert_eq!(sent(&mut table), ["watch a"]);
    report_state(&mut table, 2, A, &executing(A, "w", 1));
    assert_eq!(table.take_effects(), [TableEffect::Publish(executing(A, "w", 1))]);
    // If the scheduler loses another node's operation, the table asks that node.
    table.on_message(at(10), FromScheduler::Unknown(A));
    assert_eq!(table.take_effects(), [TableEffect::LookUpAtPeer(A)]);
    let submission = Some(Box::new(submission("a")));
    let found = FoundOperation { state: executing(A, "w", 1), submission };
    table.on_peer_lookup(at(11), A, Some(found), true);
    assert_eq!(sent(&mut table), ["submit a held by w"]);
    assert!(table.found(A).is_some());
}

#[test]
fn lookup_ends_early_if_the_accepting_node_is_gone() {
    let mut table = table();
    table.connected(at(0));
    table.start_lookup(at(0), A).unwrap();
    sent(&mut table);
    table.on_message(at(0), FromScheduler::Unknown(A));
    table.on_peer_lookup(at(0), A, None, false);
    assert_eq!(table.take_effects(), [TableEffect::LookUpAtPeer(A)], "a worker may bring it");
    table.tick(at(1));
    assert_eq!(sent(&mut table), ["watch a"]);
    table.on_message(at(1), FromScheduler::Unknown(A));
    // Workers had 1 s since the connection (`WORKER_RECOVERY_TIME`) to report the operation.
    table.on_peer_lookup(at(1), A, None, false);
    assert_eq!(table.take_effects(), [TableEffect::LookUpAtPeer(A), TableEffect::Forget(A)]);
}

#[test]
fn lookup_ends_once_the_scheduler_has_settled() {
    let mut table = table();
    table.connected(at(0));
    table.start_lookup(at(1), A).unwrap();
    sent(&mut table);
    table.on_message(at(1), FromScheduler::Unknown(A));
    table.on_peer_lookup(at(1), A, None, true);
    assert_eq!(table.take_effects(), [TableEffect::LookUpAtPeer(A)], "the scheduler is new");
    table.tick(at(2));
    assert_eq!(sent(&mut table), ["watch a"]);
    // The scheduler had 5 s since the connection (`RECOVERY_TIME`) to learn of the operation.
    table.on_message(at(6), FromScheduler::Unknown(A));
    table.on_peer_lookup(at(6), A, None, true);
    assert_eq!(table.take_effects(), [TableEffect::LookUpAtPeer(A), TableEffect::Forget(A)]);
    assert!(table.by_id.is_empty() && table.lookups == 0);
    // Without a scheduler the lookup times out instead of reporting "not found".
    table.disconnected();
    table.start_lookup(at(10), B).unwrap();
    table.tick(at(20));
    assert_eq!(table.take_effects(), [TableEffect::LookupTimedOut(B), TableEffect::Forget(B)]);
}

#[test]
fn enforces_limits() {
    let limits = TableLimits { unfinished: 2, lookups: 1, ended: 2, ended_bytes: 8 };
    let mut table = OperationTable::new(limits);
    let accept = |table: &mut OperationTable, id: u128| {
        let id = OperationId(id);
        table.accept(SystemTime::UNIX_EPOCH, id, submission(&id.to_string()))
    };
    table.start_lookup(at(0), A).unwrap();
    assert!(table.start_lookup(at(0), B).is_err(), "one is looked for");
    accept(&mut table, 1).unwrap();
    accept(&mut table, 2).unwrap();
    assert!(accept(&mut table, 3).is_err());
    // Nobody knows A after `RECOVERY_TIME`, so its lookup ends. The two accepted operations still
    // fill the table.
    table.on_message(at(0), FromScheduler::Unknown(A));
    table.on_peer_lookup(at(9), A, None, true);
    table.tick(at(10));
    assert!(table.start_lookup(at(10), B).is_err(), "it would be a third unfinished operation");
    // Two results of four bytes fit the limits; one of nine bytes exceeds `ended_bytes` alone.
    for (id, bytes) in [(1, "four"), (2, "four"), (3, "four"), (4, "ninebytes")] {
        if id > 2 {
            accept(&mut table, id).unwrap();
        }
        report_state(&mut table, 10, OperationId(id), &ended(OperationId(id), bytes));
        let left: Vec<u128> =
            table.entries.values().filter(|entry| entry.is_ended()).map(|e| e.id.0).collect();
        match id {
            1 => assert_eq!(left, [1]),
            2 => assert_eq!(left, [1, 2]),
            3 => assert_eq!(left, [2, 3]),
            _ => assert!(left.is_empty(), "it is larger than all"),
        }
    }
    assert_eq!((table.ended_bytes, table.counts()), (0, OperationCounts::default()));
    accept(&mut table, 5).unwrap();
    report_state(&mut table, 11, OperationId(5), &ended(OperationId(5), "x"));
    // A finished operation is retained for 300 s (`ENDED_RETENTION`).
    table.tick(at(311));
    assert_eq!(table.counts(), OperationCounts::default());
}

#[test]
fn a_poll_after_the_client_has_left_reaches_the_scheduler() {
    let mut table = accepted();
    table.unwatched(at(1), A, Absence::Left);
    assert_eq!(sent(&mut table), ["left a"]);
    table.start_lookup(at(2), A).unwrap();
    table.unwatched(at(2), A, Absence::MayReturn);
    assert_eq!(sent(&mut table), ["watch a", "unwatch a"]);
}

#[test]
fn an_operation_whose_worker_is_gone_is_resubmitted_as_a_retry() {
    let mut table = accepted();
    report_state(&mut table, 1, A, &executing(A, "gone", 1));
    table.connected(at(2));
    let message = table.next_message(|_| false);
    assert_matches!(&message, Some(ToScheduler::Submit(work)) if work.is_retry);
}

#[test]
fn adopted_operations_keep_at_most_32_mib_of_blobs() {
    let mut table = table();
    let blobs = InlineBlobs::new(&[vec![0; 16 << 10].into()]);
    let mut retained_bytes = 0;
    for id in (0..3000).map(OperationId) {
        table.start_lookup(at(0), id).unwrap();
        let submission = Some(Box::new(Submission { blobs: blobs.clone(), ..submission("a") }));
        table.on_peer_lookup(
            at(0),
            id,
            Some(FoundOperation { state: executing(id, "w", 1), submission }),
            true,
        );
        let retained = table.found(id).unwrap().submission.unwrap().blobs;
        retained_bytes += retained.all().iter().map(|blob| blob.len()).sum::<usize>();
    }
    // Only the first 2,048 operations retain their 16 KiB.
    assert_eq!(retained_bytes, 32 << 20);
}

/// Submits a call, lets `history` happen, and returns whether the next scheduler is told that the
/// call may have started.
fn is_resubmitted_as_retry(history: fn(&mut OperationTable)) -> bool {
    let mut table = table();
    table.connected(at(0));
    let call = Submission { kind: SubmissionKind::Call(Arc::default()), ..submission("a") };
    table.accept(SystemTime::UNIX_EPOCH, A, call).unwrap();
    assert_eq!(sent(&mut table), ["submit a"]);
    assert_eq!(table.found(A).unwrap().submission, None, "another node could submit it too");
    history(&mut table);
    table.connected(at(2));
    match table.next_message(|_| true) {
        Some(ToScheduler::Submit(submission)) => submission.is_retry,
        other => panic!("{other:?}"),
    }
}

#[test]
fn a_call_is_new_to_the_next_scheduler_only_if_the_last_has_given_it_back() {
    fn resign(table: &mut OperationTable) {
        table.on_message(at(1), FromScheduler::Resigned);
    }
    assert!(!is_resubmitted_as_retry(resign));
    assert!(!is_resubmitted_as_retry(|table| {
        table.on_message(at(1), FromScheduler::Refused(A, "full".into()));
    }));
    // A worker has returned it.
    assert!(!is_resubmitted_as_retry(|table| {
        report_state(table, 1, A, &executing(A, "w", 1));
        report_state(table, 1, A, &state(A, Stage::Queued(QueuePosition::default())));
        resign(table);
    }));
    // The scheduler has crashed.
    assert!(is_resubmitted_as_retry(|_| {}));
    assert!(is_resubmitted_as_retry(|table| {
        report_state(table, 1, A, &executing(A, "w", 1));
        resign(table);
    }));
    // The scheduler that resigns is not the one that may have started it.
    assert!(is_resubmitted_as_retry(|table| {
        table.connected(at(1));
        sent(table);
        resign(table);
    }));
    // This node may have missed its start.
    assert!(is_resubmitted_as_retry(|table| {
        table.unwatched(at(1), A, Absence::MayReturn);
        sent(table);
        resign(table);
    }));
}
