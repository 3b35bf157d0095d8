use bbb_digest::Function;

use super::*;

const START: SystemTime = SystemTime::UNIX_EPOCH;

fn add(backlog: &mut Backlog, number: u64, kind: EntryKind, arrival: Arrival) -> QueueEntry {
    let digest = Digest::of(Function::Sha256, b"action");
    let entry = QueueEntry { number, instance: InstanceName::default(), kind, digest };
    assert!(backlog.insert(entry.clone(), None, arrival));
    entry
}

fn add_result(backlog: &mut Backlog, number: u64) -> QueueEntry {
    add(backlog, number, EntryKind::Result, Arrival::Written(START))
}

fn add_copy(backlog: &mut Backlog, number: u64, due: Instant) -> QueueEntry {
    let origin = ReplicaOrigin { name: "other".into(), generation: 1 };
    add(backlog, number, EntryKind::Result, Arrival::Replicated { at: START, origin, due })
}

fn flush_and_take(backlog: &mut Backlog, now: Instant) -> Option<QueueEntry> {
    backlog.release_due(now);
    backlog.flush();
    backlog.take(SizeClass::Small)
}

#[test]
fn sets_aside_an_entry_that_fails_alone_but_not_in_an_outage() {
    for (others_written, set_aside) in [(0, 0), (1, 1)] {
        let mut backlog = Backlog::default();
        let mut now = Instant::now();
        add_result(&mut backlog, 0);
        for _ in 0..100 {
            let entry = flush_and_take(&mut backlog, now).unwrap();
            backlog.fail(&entry, /* is_own */ false, now);
            backlog.written += others_written;
            now += BACKOFF.max;
        }
        assert_eq!(backlog.pending_counts().set_aside, set_aside);
    }
}

#[test]
fn newer_result_waits_for_the_running_upload_but_not_for_its_retry() {
    let mut backlog = Backlog::default();
    let now = Instant::now();
    add_result(&mut backlog, 0);
    let older = flush_and_take(&mut backlog, now).unwrap();
    let newer = add_result(&mut backlog, 1);
    assert_eq!(flush_and_take(&mut backlog, now), None);
    backlog.fail(&older, /* is_own */ true, now);
    assert_eq!(backlog.take(SizeClass::Small).as_ref(), Some(&older));
    assert!(backlog.is_superseded(&older));
    backlog.remove(&older);
    assert_eq!(backlog.take(SizeClass::Small), Some(newer));
}

#[test]
fn result_becomes_stale_without_a_restart() {
    let mut backlog = Backlog::default();
    let entry = add_result(&mut backlog, 0);
    let age = |age| backlog.pending_age(&entry, START + age).unwrap();
    assert_eq!(age(STALE_AFTER / 2), PendingAge::Recently(STALE_AFTER / 2));
    assert_eq!(age(STALE_AFTER * 2), PendingAge::Long);
}

#[test]
fn result_joins_the_flush_after_that_of_its_blob() {
    let mut backlog = Backlog::default();
    let now = Instant::now();
    let blob = add(&mut backlog, 0, EntryKind::Blob, Arrival::Written(START));
    let result = add_result(&mut backlog, 1);
    assert_eq!(backlog.take(SizeClass::Small), None);
    assert_eq!(flush_and_take(&mut backlog, now).as_ref(), Some(&blob));
    assert_eq!(backlog.take(SizeClass::Small).as_ref(), Some(&result));
    backlog.block(&result, blob.number);
    backlog.remove(&blob);
    assert_eq!(backlog.take(SizeClass::Small), None);
    assert_eq!(flush_and_take(&mut backlog, now), Some(result));
}

#[test]
fn copy_waits_until_it_is_due_also_after_replacing_another() {
    let mut backlog = Backlog::default();
    let now = Instant::now();
    let due = now + Duration::from_secs(5);
    let older = add_copy(&mut backlog, 0, due);
    assert_eq!(flush_and_take(&mut backlog, now), None);
    let newer = add_copy(&mut backlog, 1, due);
    assert_eq!(flush_and_take(&mut backlog, now).as_ref(), Some(&older));
    backlog.remove(&older);
    assert_eq!(flush_and_take(&mut backlog, now), None);
    assert_eq!(flush_and_take(&mut backlog, due).as_ref(), Some(&newer));
    backlog.postpone(&newer, due + Duration::from_secs(5));
    assert_eq!(flush_and_take(&mut backlog, due), None);
    backlog.prepare_stop();
    assert_eq!(flush_and_take(&mut backlog, due), Some(newer));
}

#[test]
fn copy_that_replaces_an_own_result_becomes_an_own_result() {
    let mut backlog = Backlog::default();
    add_result(&mut backlog, 0);
    let copy = add_copy(&mut backlog, 1, Instant::now());
    assert_eq!(backlog.origin(&copy), None);
}
