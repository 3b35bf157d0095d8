//! Fallbacks, paths, bounds and the stored form.

use proptest::prelude::*;

use super::*;

fn described(mnemonic: &str, target: &str, output: &str) -> Description {
    let [mnemonic, target, output] = [mnemonic, target, output].map(str::to_owned);
    Description { target, mnemonic, output, ..Description::default() }
}

fn learn(history: &mut History, description: &Description, seconds: u64, after: &[&Description]) {
    let instance = InstanceName::default();
    let run = Duration::from_secs(seconds);
    let measured =
        Measurement { has_passed: true, run_time: run, cpu: 2 * run, memory_bytes: seconds << 20 };
    let after: Vec<_> =
        after.iter().filter_map(|it| ActionKind::of_action(&instance, it)).collect();
    history.learn((&instance, description), measured, run, &after);
}

fn estimate(history: &History, description: &Description) -> Option<Estimate> {
    history.estimate((&InstanceName::default(), description))
}

#[test]
fn falls_back_from_the_action_to_its_target_and_its_mnemonic() {
    let mut history = History::default();
    learn(&mut history, &described("Cc", "//a", "1.o"), 10, &[]);
    learn(&mut history, &described("Cc", "//a", "2.o"), 20, &[]);
    learn(&mut history, &described("Cc", "//b", "3.o"), 60, &[]);
    for (target, output, expected) in [
        ("//a", "1.o", (EstimateBasis::Action, 10_000, 10)),
        ("//a", "new.o", (EstimateBasis::Target, 15_000, 20)),
        ("//new", "1.o", (EstimateBasis::Mnemonic, 30_000, 30)),
    ] {
        let found = estimate(&history, &described("Cc", target, output)).unwrap();
        assert_eq!((found.basis, found.run_ms, found.memory_mib), expected);
        assert_eq!(found.millicpus, 2000);
    }
    assert_eq!(estimate(&history, &described("Javac", "//a", "1.o")), None);
}

#[test]
fn the_path_follows_the_longest_chain_and_ends_in_a_cycle() {
    let mut history = History::default();
    let [header, quick, link, test] = ["h", "q", "l", "t"].map(|name| described("", name, ""));
    learn(&mut history, &header, 1, &[]);
    learn(&mut history, &link, 5, &[&header]);
    learn(&mut history, &test, 30, &[&link]);
    learn(&mut history, &quick, 10, &[&header]);
    assert_eq!(estimate(&history, &header).unwrap().path_ms, 36_000);
    learn(&mut history, &header, 1, &[&test]);
    assert!(estimate(&history, &header).unwrap().path_ms < 64 * 30_000);
}

#[test]
fn keeps_what_runs_again_and_no_more_than_two_generations() {
    let mut history = History::default();
    let record = |kind| KindStats { kind, executions: 1, ..KindStats::default() };
    for kind in 2..4 * GENERATION as u64 {
        history.put(record(kind));
        if kind % 50_000 == 0 {
            history.put(record(1));
        }
    }
    assert!(history.get(ActionKind(1)).is_some() && history.get(ActionKind(2)).is_none());
    assert!(history.newer.len() + history.older.len() <= 2 * GENERATION);
}

#[test]
fn reads_the_sample_of_format_1_and_what_it_writes() {
    let sample =
        History::decode(include_bytes!("../../../../../tests/released/estimates-1.pb")).unwrap();
    for history in [History::decode(&sample.encode()).unwrap(), sample] {
        let expected = Estimate {
            basis: EstimateBasis::Mnemonic,
            run_ms: 900,
            path_ms: 900,
            millicpus: 1500,
            memory_mib: 300,
        };
        let instance = "main".parse().unwrap();
        assert_eq!(history.estimate((&instance, &described("Javac", "", ""))), Some(expected));
        assert_eq!(history.last_autoscaler_poll("gpu"), Some(UNIX_EPOCH + Duration::from_secs(60)));
        assert_eq!(history.worker_shapes[0].0.pools().collect::<Vec<_>>(), ["gpu"]);
    }
}

proptest! {
    #[test]
    fn no_stored_numbers_panic(numbers: [u32; 5], next: u64, bytes: Vec<u8>) {
        History::decode(&bytes);
        let [runs, run_ms, longest_ms, millicpus, memory_mib] = numbers;
        let description = described("", "a", "");
        let kind = ActionKind::of_action(&InstanceName::default(), &description).unwrap().0;
        let mut history = History::default();
        history.put(KindStats { kind, executions: runs, run_ms, longest_ms, millicpus, memory_mib, next });
        learn(&mut history, &description, next >> 24, &[]);
        prop_assert!(estimate(&history, &description).is_some());
    }
}
