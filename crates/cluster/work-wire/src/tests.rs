//! Tests that the messages of `work.proto` round-trip, and that malformed ones are rejected.

use std::{
    sync::Arc,
    time::{Duration, SystemTime},
};

use bbb_digest::{Digest, Function};
use bbb_scheduler::{
    ActionKey, AttemptHistory, AttemptId, Demand, Description, DiscardedExecution, End, Execution,
    ExecutionState, Failure, FromWorker, HeldTask, HeldTaskState, InputPart, KnownOperation, Lease,
    Listing, OperationId, OperationState, Outcome, ProbeResult, Progress, QueuePosition,
    QueueState, RunnerState, Snapshot, Stage, Staged, Submission, Task, ToWorker, WorkerOffer,
    WorkerState,
};

use super::*;

const ID: OperationId = OperationId(1 << 127 | 7);

fn runner() -> RunnerState {
    RunnerState {
        key: 1,
        job_key: 4,
        job_calls: 5,
        is_held: true,
        is_of_ci: true,
        delays_stop: true,
        identity: "ann".into(),
        repository: "https://example.com/app".into(),
        image: "docker://rust".into(),
        is_busy: true,
        memory_bytes: 2,
        disk_bytes: 6,
        called_ms: 3,
        invocation: "build".into(),
    }
}

fn moment(us: u64) -> SystemTime {
    SystemTime::UNIX_EPOCH + Duration::from_micros(us)
}

fn discarded_runs() -> Vec<DiscardedExecution> {
    use ExecutionState::{Ended, Failed, Overdue, Passed, Running};
    let run = |state| Execution {
        worker: "w".into(),
        attempt_id: AttemptId(3),
        started: moment(4),
        state,
    };
    let discarded =
        |state| DiscardedExecution { execution: run(state), at: moment(5), reason: "why".into() };
    [Running, Overdue, Ended, Passed, Failed].map(discarded).into()
}

fn submission() -> Submission {
    let known = KnownOperation {
        id: ID,
        queued_at: moment(1),
        assigned_worker: Some("w".into()),
        attempts: vec!["one".into()],
        execution: discarded_runs().pop().map(|it| it.execution),
        discarded_executions: discarded_runs(),
    };
    let key = ActionKey::new("main/ci".parse().unwrap(), Digest::of(Function::Blake3, b"a"));
    let pair = |name: &str, value: &str| (name.to_owned(), value.to_owned());
    Submission {
        mergeable: false,
        requirement: [pair("a", "1"), pair("a", "2")].into_iter().collect(),
        timeout: Duration::from_millis(1500),
        priority: -3,
        invocation: "build".into(),
        description: Description { target: "//a".into(), ..Default::default() }.into(),
        demand: Demand { millicpus: 500, memory_bytes: 7 },
        inputs: [InputPart { key: u64::MAX, bytes: 9 }].into(),
        blobs: bbb_scheduler::InlineBlobs::new(&["action".into(), "command".into()]),
        accepts_cached: true,
        is_retry: true,
        retry_memory_bytes: 11,
        avoided_workers: vec!["writer".into()],
        may_repeat: true,
        runs_once: true,
        layer_use: bbb_scheduler::LayerUse::Never,
        trust_epoch: 7,
        has_distinct_times: true,
        predecessors: vec![bbb_scheduler::ActionKind(u64::MAX)],
        share: bbb_scheduler::Share { name: "token:ci".into(), weight: 3, max_slots: 4 },
        secrets: [("TOKEN".into(), "value".into())].into_iter().collect(),
        registry_credentials: Some(Arc::new(bbb_scheduler::RegistryCredentials {
            username: "u".into(),
            password: "p".into(),
        })),
        known: Some(Box::new(known)),
        ..Submission::of(key)
    }
}

fn state(stage: Stage) -> Arc<OperationState> {
    Arc::new(OperationState {
        id: ID,
        key: Arc::new(submission().key),
        invocation: "build".into(),
        description: Description { target: "//a".into(), ..Default::default() }.into(),
        priority: 5,
        queued_at: moment(2),
        drains: 2,
        discarded_executions: discarded_runs(),
        estimate: Some(bbb_scheduler::Estimate {
            basis: bbb_scheduler::EstimateBasis::Target,
            run_ms: 1,
            path_ms: 2,
            millicpus: 3,
            memory_mib: 4,
        }),
        stage,
    })
}

fn states() -> Vec<Arc<OperationState>> {
    let failures = [
        Failure::Unsatisfiable("nobody".into()),
        Failure::Attempts(AttemptHistory(vec!["one".into(), "two".into()])),
        Failure::Cancelled("so".into()),
        Failure::Starved(Duration::from_secs(9)),
        Failure::NotStarted,
    ];
    let ends = failures.into_iter().map(End::Failed).chain([End::Decided("response".into())]);
    let completed = ends.map(|end| Stage::Completed { at: moment(3), end });
    let executing = [Progress::Fetching, Progress::Running, Progress::Uploading].map(|progress| {
        Stage::Executing {
            activity: Some("pulling".into()),
            worker: "w".into(),
            progress,
            attempt: 2,
            since: moment(4),
            attempt_id: (progress != Progress::Fetching).then_some(AttemptId(7 << 90)),
        }
    });
    let queued = Stage::Queued(QueuePosition { ahead: 1, waiting: 2, slots: 3 });
    completed.chain(executing).chain([queued]).map(state).collect()
}

fn task() -> Task {
    let attempt_id = AttemptId(9 << 80);
    Task { operation: ID, submission: submission(), queued_at: moment(5), attempt: 3, attempt_id }
}

/// Asserts that a value survives encoding and decoding.
#[track_caller]
fn assert_round_trip<W, M>(item: W)
where
    W: Read<M> + Write<M> + Clone + PartialEq + std::fmt::Debug,
{
    let message = item.clone().write().expect("it is more than a sign of life");
    assert_eq!(read(message), Ok(item));
}

#[test]
fn operation_messages_round_trip() {
    for message in [
        ToScheduler::Submit(Box::new(submission())),
        ToScheduler::Watch(ID),
        ToScheduler::Unwatch(ID, bbb_scheduler::Absence::Left),
        ToScheduler::Unwatch(ID, bbb_scheduler::Absence::MayReturn),
        ToScheduler::Cancel(ID),
        ToScheduler::Forget(ID),
    ] {
        assert_round_trip::<_, proto::NodeSaying>(message);
    }
    let states = states().into_iter().map(|state| FromScheduler::State(ID, state));
    let others = [
        FromScheduler::Unknown(ID),
        FromScheduler::Refused(ID, "full".into()),
        FromScheduler::Resigned,
    ];
    for message in states.chain(others) {
        assert_round_trip::<_, proto::SchedulerSaying>(message);
    }
}

#[test]
fn worker_messages_round_trip() {
    let lease = Lease(7);
    for message in [
        FromWorker::Progress(lease, Progress::Uploading),
        FromWorker::Slots(5),
        FromWorker::Runners(vec![]),
        FromWorker::Runners(vec![runner()]),
        FromWorker::Findings(Default::default()),
        FromWorker::Findings([("disk_full".into(), "/cache".into())].into()),
        FromWorker::Probed(lease, ProbeResult::Passed(Duration::from_millis(3))),
        FromWorker::Probed(lease, ProbeResult::Failed),
        FromWorker::Probed(lease, ProbeResult::Late),
        FromWorker::Probed(lease, ProbeResult::NotRun),
        FromWorker::Ran(
            lease,
            bbb_scheduler::Measurement {
                has_passed: true,
                run_time: Duration::from_millis(1),
                cpu: Duration::from_millis(2),
                memory_bytes: 3,
            },
        ),
        FromWorker::Staged(lease, Staged { needed_bytes: 1, fetched_bytes: 2 }),
        FromWorker::Done(lease, Outcome::Decided("response".into())),
        FromWorker::Done(lease, Outcome::Failed("why".into())),
        FromWorker::Returned(lease),
        FromWorker::Draining,
        FromWorker::CannotStore,
        FromWorker::RefusesCalls(Lease(0)),
        FromWorker::Activity(Lease(5), "pulling".into()),
        FromWorker::Activity(Lease(5), "".into()),
        FromWorker::AwaitsImage(Lease(5), true),
        FromWorker::AwaitsImage(Lease(5), false),
    ] {
        assert_round_trip::<_, proto::Report>(message);
    }
    for message in [
        ToWorker::Probe(lease, Box::new(task())),
        ToWorker::Run(lease, Box::new(task())),
        ToWorker::Keep(lease, ID),
        ToWorker::Abandon(ID),
        ToWorker::Recall(lease),
        ToWorker::Revoke(lease),
    ] {
        assert_round_trip::<_, proto::Order>(message);
    }
    let states = [
        HeldTaskState::Held(Progress::Running),
        HeldTaskState::Ended(Outcome::Failed("why".into())),
    ];
    for state in states {
        let holding = HeldTask { task: task(), state };
        assert_eq!(read(proto::HeldTask::from(holding.clone())), Ok(holding));
    }
}

#[test]
fn answers_round_trip() {
    let operations = states();
    let next = Some(ID);
    let listing: Listing =
        read(proto::ListResponse::from(Listing { operations: operations.clone(), next })).unwrap();
    assert_eq!((listing.operations, listing.next), (operations, next));
    let end: Listing = read(proto::ListResponse::from(Listing::default())).unwrap();
    assert!(end.operations.is_empty() && end.next.is_none());
    let found =
        Some(FoundOperation { state: states().remove(0), submission: Some(submission().into()) });
    assert_eq!(read(proto::FindResponse::from(found.clone())), Ok(found));
    assert_eq!(read::<Option<FoundOperation>, _>(proto::FindResponse::from(None)), Ok(None));
    let offer = WorkerOffer {
        tools: "0123456789ab".into(),
        sandbox_flags: "--sandbox=none".into(),
        version: "0.7.0".into(),
        platform: submission().requirement,
        prefetch: 2,
        uptime: Some(Duration::ZERO),
        is_draining: true,
        capacity: Demand { millicpus: 8000, memory_bytes: 9 },
        ..WorkerOffer::of("w", 4)
    };
    let snapshot = Snapshot {
        queued: 1,
        executing: 2,
        completed: 3,
        workers: vec![WorkerState {
            offer,
            busy: 3,
            draining: true,
            quarantine_reason: Some("slow".into()),
            findings: [("disk_full".into(), "/cache".into())].into(),
            calls: 2,
            runners: vec![runner()],
        }],
        queues: vec![QueueState {
            requirement: submission().requirement,
            demand: submission().demand,
            queued: 4,
            executing: 5,
            without_slot: 1,
            oldest_wait: Duration::from_micros(6),
            slots: 7,
            wanted_slots: 9,
            is_asleep: true,
            is_for_calls: true,
        }],
        granted: 8,
        retries: bbb_scheduler::Retries::default(),
        waited: Duration::from_micros(9),
    };
    assert_eq!(read(proto::SnapshotResponse::from(snapshot.clone())), Ok(snapshot));
}

#[test]
fn rejects_malformed_messages() {
    let malformed = |message: proto::NodeSaying| read::<ToScheduler, _>(message).unwrap_err();
    assert_eq!(malformed(proto::NodeSaying::default()), Malformed("saying"));
    let short = proto::node_saying::Saying::Watch("short".into());
    assert_eq!(
        malformed(proto::NodeSaying { saying: Some(short), has_left: false }),
        Malformed("operation's name")
    );
    let mut message = proto::Submission::from(&submission());
    message.instance_name = "a//b".into();
    assert_eq!(read::<Submission, _>(message), Err(Malformed("instance")));
    let mut message = proto::Submission::from(&submission());
    message.action = None;
    assert_eq!(read::<Submission, _>(message), Err(Malformed("digest")));
    let mut message = proto::OperationState::from(&*states()[0]);
    message.stage = None;
    assert_eq!(read::<Arc<OperationState>, _>(message), Err(Malformed("stage")));
}

#[test]
fn a_later_report_in_a_message_replaces_the_progress_before_it() {
    let encoded = |report| prost::Message::encode_to_vec(&FromWorker::write(report).unwrap());
    let refusal = FromWorker::RefusesCalls(Lease(5));
    let both = [FromWorker::Progress(Lease(0), Progress::Fetching), refusal.clone()].map(encoded);
    let message: proto::Report = prost::Message::decode(&*both.concat()).unwrap();
    assert_eq!(FromWorker::read(message).unwrap(), refusal);
}
