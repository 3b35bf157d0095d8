//! When rows reach the store, on a paused clock.

use std::{
    sync::{Arc, atomic::Ordering::SeqCst},
    time::Duration,
};

use bbb_row_archive::Journal;
use bbb_rows::{Recorder, Table};
use tokio::time::sleep;

use super::{gate::Gate, rig::*};

const SECOND: Duration = Duration::from_secs(1);

fn start(rig: &Rig, gate: Gate, max_queued_bytes: usize) -> (Arc<Gate>, Recorder, Journal) {
    let (gate, store) = gate.before(&rig.objects);
    let (recorder, receiver) = Recorder::new("", 1 << 20);
    let journal = Journal::new(store, recorder.clone(), max_queued_bytes);
    journal.spawn_writer(receiver, &rig.tasks);
    (gate, recorder, journal)
}

async fn build_for_a_minute(recorder: &Recorder) {
    for row in actions("a", 0..200) {
        sleep(SECOND * 3 / 10).await;
        recorder.record(row);
    }
}

#[tokio::test(start_paused = true)]
async fn stores_a_build_soon_after_its_end_with_few_requests() {
    let rig = Rig::new();
    let (gate, recorder, _) = start(&rig, Gate::default(), 1 << 20);
    build_for_a_minute(&recorder).await;
    rig.synced().await;
    sleep(SECOND * 11 / 10).await;
    assert_eq!(rig.index.actions_of("a").await.unwrap(), actions("a", 0..200));
    sleep(600 * SECOND).await;
    assert_eq!(gate.requests.load(SeqCst), 6);
}

#[tokio::test(start_paused = true)]
async fn stores_or_counts_every_row_across_an_outage() {
    for (max_queued_bytes, drops) in [(1 << 20, false), (4000, true)] {
        let rig = Rig::new();
        let failing = Gate { loses_answers: true.into(), ..Gate::default() };
        let (gate, recorder, journal) = start(&rig, failing, max_queued_bytes);
        build_for_a_minute(&recorder).await;
        assert!(journal.is_behind().is_some());
        gate.loses_answers.store(false, SeqCst);
        sleep(10 * SECOND).await;
        assert_eq!(journal.is_behind(), None);
        assert_eq!(recorder.dropped_total() > 0, drops);
        assert_eq!(rig.count(Table::Actions).await + recorder.dropped_total(), 200);
    }
}

#[tokio::test(start_paused = true)]
async fn flushes_at_shutdown_unless_the_store_hangs() {
    for (hangs, stored) in [(false, 1), (true, 0)] {
        let rig = Rig::new();
        let (_, recorder, _) = start(&rig, Gate { hangs, ..Gate::default() }, 1 << 20);
        recorder.record(action("a", 0));
        assert_eq!(rig.tasks.shut_down(4 * SECOND).await, 0);
        assert_eq!(rig.segments().await.len(), stored);
    }
}
