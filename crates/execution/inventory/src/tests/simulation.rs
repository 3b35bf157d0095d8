//! Checks the promise in random histories of one pool: workers join, restart, are lost and are
//! updated, the leader fails, and the bucket is slow.

use std::{collections::BTreeMap, time::Duration};

use proptest::prelude::*;
use tokio::time::sleep;

use super::rig::{NOTICED_WITHIN, PROGRAMS, Rig, Worker};
use crate::{Stamp, Verdict};

/// The programs that commands use: all but the last.
const USED: usize = PROGRAMS.len() - 1;

#[derive(Clone, Copy, Debug)]
enum Event {
    Run {
        program: usize,
    },
    Update {
        program: usize,
        is_new: bool,
    },
    Join,
    Restart,
    Lose,
    FailOver,
    /// Waits for as long as the manual allows, and checks all results.
    Settle,
}

struct MadeResult {
    stamp: Stamp,
    program: &'static str,
    content: String,
}

#[derive(Default)]
struct History {
    results: Vec<MadeResult>,
    /// For each toolset, the contents of all programs that it has.
    toolsets: BTreeMap<u64, BTreeMap<&'static str, String>>,
}

impl History {
    /// Whether `worker` has all tools of the result's toolset.
    fn is_fully_on(&self, result: &MadeResult, worker: &Worker) -> bool {
        let mut tools = self.toolsets[&result.stamp.toolset].iter();
        tools.all(|(program, content)| worker.content(program) == *content)
    }

    fn check(&self, rig: &Rig) {
        for result @ MadeResult { stamp, program, content } in &self.results {
            // Like a result that was written long before the stored inventory.
            let is_served = rig.verdicts().of_result(*stamp, "", 0) == Verdict::Current;
            let mut workers = rig.workers.values();
            if is_served {
                assert!(
                    workers.any(|worker| worker.content(program) == *content),
                    "{program} {content} is served"
                );
            } else if rig.verdict(*stamp, "") != Verdict::Current {
                assert!(
                    !workers.any(|worker| self.is_fully_on(result, worker)),
                    "{program} {content} is not served"
                );
            }
        }
    }
}

async fn simulate(latency: Duration, events: Vec<(usize, Event)>) {
    let mut rig = Rig::new(latency).await;
    let mut history = History::default();
    rig.start("first", "").await;
    for (number, (choice, event)) in events.into_iter().chain([(0, Event::Settle)]).enumerate() {
        let (name, worker) = rig.workers.iter().nth(choice % rig.workers.len()).unwrap();
        let (name, worker) = (name.clone(), worker.clone());
        match event {
            Event::Run { program } => {
                let program = PROGRAMS[program];
                let stamp = worker.run(&[program]).await.unwrap();
                let content = worker.content(program);
                history.toolsets.entry(stamp.toolset).or_default().insert(program, content.clone());
                history.results.push(MadeResult { stamp, program, content });
                assert_eq!(rig.verdict(stamp, ""), Verdict::Current, "a new result is served");
            }
            Event::Update { program, is_new } => {
                worker.install(PROGRAMS[program], if is_new { "new" } else { "old" });
            }
            Event::Join => _ = rig.start(&format!("worker {number}"), "").await,
            Event::Restart => rig.restart(&name).await,
            Event::Lose if rig.workers.len() > 1 => _ = rig.lose(&name).await,
            Event::Lose => {}
            Event::FailOver => rig.fail_over(Duration::from_secs(choice as u64 % 2 * 5)).await,
            Event::Settle => {
                sleep(NOTICED_WITHIN).await;
                history.check(&rig);
            }
        }
        sleep(Duration::from_millis(choice as u64 * 100)).await;
    }
    // While no machine changes, no verdict does, whoever restarts.
    let verdicts = |rig: &Rig| {
        Vec::from_iter(
            history.results.iter().map(|result| rig.verdict(result.stamp, "") == Verdict::Current),
        )
    };
    let settled = verdicts(&rig);
    rig.fail_over(Duration::ZERO).await;
    for name in Vec::from_iter(rig.workers.keys().cloned()) {
        rig.restart(&name).await;
        assert_eq!(verdicts(&rig), settled);
    }
}

fn event() -> impl Strategy<Value = Event> {
    prop_oneof![
        6 => (0..USED).prop_map(|program| Event::Run { program }),
        4 => (0..PROGRAMS.len(), any::<bool>()).prop_map(|(program, is_new)| Event::Update { program, is_new }),
        2 => Just(Event::Join),
        1 => Just(Event::Restart),
        1 => Just(Event::Lose),
        1 => Just(Event::FailOver),
        2 => Just(Event::Settle),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(48))]

    #[test]
    fn a_result_is_served_exactly_while_a_worker_has_its_tools(
        latency_ms in 0..4000_u64,
        events in prop::collection::vec((0..30_usize, event()), 0..40),
    ) {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build();
        runtime.unwrap().block_on(simulate(Duration::from_millis(latency_ms), events));
    }
}
