use std::time::SystemTime;

use bbb_membership::{MemberAlerts, MemberId, MemberProperties};

use super::*;

/// Members are as old as their names are early in the alphabet.
fn member(name: &str, deploy: Option<u64>) -> Member {
    let address = ([127, 0, 0, 1], 1).into();
    let generation = name.as_bytes()[0].into();
    let alerts = Arc::new(MemberAlerts { deploy, ..MemberAlerts::default() });
    Member {
        id: MemberId { name: name.into(), generation, gossip: address, port: address },
        properties: MemberProperties { alerts, ..MemberProperties::default() },
    }
}

fn roster(names: &[&str]) -> Roster {
    let entry = |name: &&str| RosterEntry {
        host: format!("host-{name}"),
        name: Some((*name).to_owned()),
        is_worker: name.starts_with('w'),
        is_skipped: false,
    };
    Roster { deploy: 2, machines: names.iter().map(entry).collect() }
}

/// The node `b`.
struct Node {
    check: MachineCheck,
    started: Instant,
    roster: Roster,
    workers: BTreeSet<String>,
}

impl Node {
    fn new(names: &[&str]) -> Self {
        let started = Instant::now();
        let check = MachineCheck::new(started);
        Self { check, started, roster: roster(names), workers: BTreeSet::new() }
    }

    fn at(&mut self, seconds: u64, others: &[Member]) -> String {
        let view = ClusterView::new(member("b", None), others.to_vec());
        let sample = Sample {
            name: "b",
            roster: Some(&self.roster),
            view: Some(&view),
            workers: &self.workers,
        };
        let found = self.check.update(self.started + Duration::from_secs(seconds), &sample);
        Vec::from_iter(found.iter().map(|it| format!("{} {}", it.kind, it.machine))).join(", ")
    }
}

#[test]
fn a_listed_node_or_worker_is_missing_unless_it_only_restarts() {
    let mut node = Node::new(&["b", "c", "w"]);
    let others = [member("c", Some(2))];
    assert_eq!(node.at(0, &[]), "");
    assert_eq!(node.at(39, &others), "");
    assert_eq!(node.at(41, &[]), "machine_missing w");
    node.workers.insert("w".to_owned());
    assert_eq!(node.at(80, &[]), "");
    assert_eq!(node.at(81, &[]), "machine_missing c");
    assert_eq!(node.at(82, &others), "");
}

#[test]
fn only_the_oldest_member_with_the_newest_roster_reports() {
    for (name, deploy, is_judge) in
        [("a", Some(2), false), ("c", Some(3), false), ("a", Some(1), true), ("a", None, true)]
    {
        let mut node = Node::new(&[name, "b", "d"]);
        node.at(0, &[member(name, deploy)]);
        let expected = if is_judge { "machine_missing d" } else { "" };
        assert_eq!(node.at(60, &[member(name, deploy)]), expected, "{name} with {deploy:?}");
    }
}

#[test]
fn a_new_judge_takes_over_the_findings_without_a_pause() {
    let mut judge = member("a", Some(2));
    let missing = finding(&MACHINE_MISSING, "d", String::new());
    Arc::make_mut(&mut judge.properties.alerts).machines.push(missing);
    let mut node = Node::new(&["a", "b", "d"]);
    assert_eq!(node.at(0, &[judge]), "");
    assert_eq!(node.at(1, &[]), "machine_missing d");
}

#[test]
fn an_unlisted_member_counts_unless_it_is_preemptible() {
    let mut others = [member("c", None), member("d", None)];
    others[1].properties.is_preemptible = true;
    let mut node = Node::new(&["b"]);
    assert_eq!([0, 89, 90].map(|time| node.at(time, &others)), ["", "", "machine_unlisted c"]);
}

#[test]
fn a_machine_is_behind_if_it_was_skipped_or_the_deploy_has_stalled() {
    let mut node = Node::new(&["b", "c", "d", "e"]);
    node.roster.machines[3].name = None;
    let mut others = [member("c", Some(1)), member("d", None)];
    assert_eq!([0, 5000].map(|time| node.at(time, &others)), ["", ""]);
    others[0] = member("c", Some(2));
    assert_eq!([5001, 10_000].map(|time| node.at(time, &others)), ["", ""]);
    assert_eq!(node.at(10_401, &others), "machine_behind d, machine_behind host-e");
    node.roster.deploy = 3;
    node.roster.machines[1].is_skipped = true;
    assert_eq!(node.at(10_402, &others), "machine_behind c");
}

#[test]
fn without_a_roster_a_node_that_died_is_missing_for_an_hour() {
    let gone = |name, seconds, was_expected| Departure {
        id: member(name, None).id,
        at: SystemTime::now() - Duration::from_secs(seconds),
        was_announced: false,
        was_expected,
    };
    let departures = [
        gone("recent", 1, false),
        gone("left later", 50, true),
        gone("left later", 60, false),
        gone("back", 60, false),
        gone("dead", 60, false),
        gone("forgotten", 3601, false),
    ];
    let view = ClusterView::new(member("b", None), [member("back", None)]);
    let sample = Sample { name: "b", roster: None, view: Some(&view), workers: &BTreeSet::new() };
    assert_eq!(describe(sample.lost(&departures).iter()).0, ["dead"]);
}

#[test]
fn a_roster_counts_only_on_a_node_that_it_names() {
    let file = serde_json::to_vec(&roster(&["b", "w"])).unwrap();
    assert_eq!(["b", "c", "w"].map(|it| usable_roster(&file, it).is_some()), [true, false, false]);
    assert_eq!(usable_roster(&file[1..], "b"), None);
}
