//! The health check of the cluster's machines: those that are missing, not listed in the
//! [`Roster`], or behind in their settings. Without a roster, a node that has died is missing for a
//! while.
//!
//! Every node keeps the timers, but only one, the *judge*, reports: the oldest member that has the
//! newest roster. It tells the others its findings, so that all nodes name the same machines.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use bbb_flags::{
    roster::{Roster, RosterEntry},
    test_timers::{self, ALERTS},
};
use bbb_membership::{ClusterView, Departure, MachineFinding, Member};
use bbb_sync::{lock, spawn_blocking};
use bbb_worker::MAX_CALL_WAIT;
use tokio::time::{Instant, sleep};

use super::{
    NodeHealth,
    causes::{MAX_NAMED, joined},
    kinds::{FindingKind, MACHINE_BEHIND, MACHINE_MISSING, MACHINE_UNLISTED},
};

/// The kinds whose findings name other machines than the node that reports them.
pub(super) const KINDS: [&FindingKind; 3] = [&MACHINE_MISSING, &MACHINE_UNLISTED, &MACHINE_BEHIND];

const CHECK_EVERY: Duration = Duration::from_secs(1);
/// How long a listed machine may be away. A restart takes less.
const MISSING_AFTER: Duration = Duration::from_secs(40);
/// `deploy` lists a new node once it is healthy, and waits a minute for that.
const UNLISTED_AFTER: Duration = Duration::from_secs(90);
/// How long a deploy may make no progress. The stop of one node can wait for calls of `run`.
const BEHIND_AFTER: Duration = MAX_CALL_WAIT.saturating_add(Duration::from_mins(30));
/// Without a roster, a node that has died is missing from this time on, and until the next.
const LOST_AFTER: Duration = Duration::from_secs(30);
const LOST_UNTIL: Duration = Duration::from_hours(1);
/// A lost node is missing by this time, with or without a roster.
const REPORTED_WITHIN: Duration = Duration::from_mins(1);
/// How many findings of one kind the judge tells the others.
const MAX_PER_KIND: usize = 32;

impl NodeHealth {
    /// The names of the nodes and listed workers that are gone without having been stopped.
    pub fn lost_machines(&self) -> BTreeSet<String> {
        let missing = self.known_findings().into_iter().filter(|it| *it.kind == MACHINE_MISSING);
        let mut lost = BTreeSet::from_iter(missing.flat_map(|finding| finding.nodes));
        let Some(view) = self.view() else { return lost };
        let recent = view.departures().iter().filter(|gone| {
            !gone.was_expected && gone.at.elapsed().is_ok_and(|age| age < REPORTED_WITHIN)
        });
        lost.extend(recent.map(|gone| gone.id.name.to_string()));
        lost.retain(|name| view.members().iter().all(|member| *member.id.name != **name));
        lost
    }

    /// The number of the last run of `deploy` that has reached this node.
    pub fn last_deploy(&self) -> Option<u64> {
        self.alerts.borrow().deploy
    }
}

/// Reports until the future is dropped.
pub(super) async fn watch(health: NodeHealth) {
    let mut check = MachineCheck::new(Instant::now());
    loop {
        let roster = spawn_blocking(|| std::fs::read(test_timers::roster_file())).await;
        let roster = roster.ok().and_then(|file| usable_roster(&file.ok()?, &health.name));
        let view = health.view();
        let workers = lock(&health.fleet).external_names.clone();
        let sample = Sample {
            name: &health.name,
            roster: roster.as_ref(),
            view: view.as_deref(),
            workers: &workers,
        };
        let found = check.update(Instant::now(), &sample);
        health.advertise(|alerts| {
            alerts.deploy = sample.deploy();
            alerts.machines.clone_from(&found);
        });
        for kind in KINDS {
            health.report(kind, describe(found.iter().filter(|finding| finding.kind == kind.id)).1);
        }
        sleep(CHECK_EVERY).await;
    }
}

/// The names of the machines, and the first causes.
pub(super) fn describe<'a>(
    findings: impl Iterator<Item = &'a MachineFinding>,
) -> (Vec<String>, Option<String>) {
    // Two members report during a change of the judge.
    let causes: BTreeMap<_, _> =
        findings.map(|finding| (finding.machine.clone(), &finding.cause)).collect();
    let cause = joined(causes.values().take(MAX_NAMED).map(|cause| (*cause).clone()));
    (causes.into_keys().collect(), cause)
}

/// A roster that does not name this node belongs to another node on the same machine.
fn usable_roster(file: &[u8], name: &str) -> Option<Roster> {
    serde_json::from_slice(file).ok().filter(|roster| lists_node(roster, name))
}

fn lists_node(roster: &Roster, name: &str) -> bool {
    roster.machines.iter().any(|entry| !entry.is_worker && entry.name.as_deref() == Some(name))
}

/// What this node knows at one moment.
struct Sample<'a> {
    name: &'a str,
    roster: Option<&'a Roster>,
    /// `None` outside a cluster.
    view: Option<&'a ClusterView>,
    /// The `--node_name` of each external worker.
    workers: &'a BTreeSet<String>,
}

impl Sample<'_> {
    fn deploy(&self) -> Option<u64> {
        self.roster.map(|roster| roster.deploy)
    }

    fn others(&self) -> impl Iterator<Item = &Member> {
        self.view.into_iter().flat_map(ClusterView::others)
    }

    fn other(&self, name: &str) -> Option<&Member> {
        self.others().find(|member| *member.id.name == *name)
    }

    fn is_judge(&self) -> bool {
        let Some(me) = self.view.map(ClusterView::me) else { return true };
        let own = (Reverse(self.deploy()), me.generation, &me.name);
        self.others().all(|Member { id, properties }| {
            own < (Reverse(properties.alerts.deploy), id.generation, &id.name)
        })
    }

    /// Whether another member has this finding already.
    fn is_reported(&self, finding: &MachineFinding) -> bool {
        let mut reported = self.others().flat_map(|member| &member.properties.alerts.machines);
        reported.any(|other| other.kind == finding.kind && other.machine == finding.machine)
    }

    /// What is wrong now, each with the time for which that is normal.
    fn discrepancies(&self, roster: &Roster) -> Vec<(MachineFinding, Duration)> {
        let mut all = Vec::new();
        for entry in &roster.machines {
            all.extend(self.missing(entry).map(|finding| (finding, MISSING_AFTER)));
            all.extend(self.behind(entry, roster.deploy));
        }
        // Preemptible members come and go without `deploy`.
        let regular = self.others().filter(|member| !member.properties.is_preemptible);
        for Member { id, .. } in regular.filter(|member| !lists_node(roster, &member.id.name)) {
            let cause = format!("the node {} at {} is a member", id.name, id.port);
            all.push((finding(&MACHINE_UNLISTED, &id.name, cause), UNLISTED_AFTER));
        }
        all
    }

    fn missing(&self, entry: &RosterEntry) -> Option<MachineFinding> {
        let RosterEntry { host, name, is_worker, .. } = entry;
        let name = name.as_deref()?;
        let (is_present, cause) = if *is_worker {
            (self.workers.contains(name), format!("the worker on {host} is not connected"))
        } else {
            let is_member = name == self.name || self.other(name).is_some();
            (is_member, format!("the node on {host} is not a member"))
        };
        (!is_present).then(|| finding(&MACHINE_MISSING, name, cause))
    }

    fn behind(&self, entry: &RosterEntry, newest: u64) -> Option<(MachineFinding, Duration)> {
        let RosterEntry { host, name, is_worker, is_skipped } = entry;
        let (cause, grace) = match name {
            _ if *is_skipped => (format!("the last deploy has skipped {host}"), Duration::ZERO),
            None => (format!("no deploy has started the service on {host}"), BEHIND_AFTER),
            Some(name) => {
                let member = self.other(name).filter(|_| !is_worker)?;
                member
                    .properties
                    .alerts
                    .deploy
                    .is_none_or(|deploy| deploy < newest)
                    .then_some(())?;
                (format!("the last deploy has not reached {host}"), BEHIND_AFTER)
            }
        };
        Some((finding(&MACHINE_BEHIND, name.as_ref().unwrap_or(host), cause), grace))
    }

    /// The nodes whose last departure was a surprise, and that have not come back.
    fn lost(&self, departures: &[Departure]) -> Vec<MachineFinding> {
        let counted = ALERTS.shorten(LOST_AFTER)..ALERTS.shorten(LOST_UNTIL);
        let mut seen = BTreeSet::new();
        let latest = departures.iter().filter(|gone| seen.insert(Arc::clone(&gone.id.name)));
        let lost = latest.filter(|gone| {
            !gone.was_expected
                && gone.at.elapsed().is_ok_and(|age| counted.contains(&age))
                && self.other(&gone.id.name).is_none()
        });
        let findings = lost.map(|Departure { id, .. }| {
            let cause = format!(
                "the node at {} has died or cannot be reached, which is reported for an hour",
                id.port
            );
            finding(&MACHINE_MISSING, &id.name, cause)
        });
        findings.take(MAX_PER_KIND).collect()
    }
}

fn finding(kind: &FindingKind, machine: &str, cause: String) -> MachineFinding {
    MachineFinding { kind: kind.id.to_owned(), machine: machine.to_owned(), cause }
}

/// Derives the findings from successive samples.
struct MachineCheck {
    /// When each discrepancy counts, by its kind and machine.
    due: BTreeMap<(String, String), Instant>,
    /// The number of the roster's deploy, and how many members have that deploy or have had it.
    progress: (Option<u64>, usize),
    progressed_at: Instant,
}

impl MachineCheck {
    const fn new(now: Instant) -> Self {
        Self { due: BTreeMap::new(), progress: (None, 0), progressed_at: now }
    }

    /// Returns nothing unless this node is the judge.
    fn update(&mut self, now: Instant, sample: &Sample<'_>) -> Vec<MachineFinding> {
        let current =
            sample.others().filter(|member| member.properties.alerts.deploy == sample.deploy());
        let progress = (sample.deploy(), current.count());
        if progress.0 != self.progress.0 || progress.1 > self.progress.1 {
            self.progress = progress;
            self.progressed_at = now;
        }
        let earlier = std::mem::take(&mut self.due);
        let mut found = Vec::new();
        for (finding, grace) in sample.roster.iter().flat_map(|roster| sample.discrepancies(roster))
        {
            let key = (finding.kind.clone(), finding.machine.clone());
            let wait = ALERTS.shorten(grace);
            let due = if finding.kind == MACHINE_BEHIND.id {
                self.progressed_at + wait
            } else if sample.is_reported(&finding) {
                // A node that has just started takes over what the judge has found.
                now
            } else {
                earlier.get(&key).copied().unwrap_or(now + wait)
            };
            self.due.insert(key, due);
            let known =
                found.iter().filter(|other: &&MachineFinding| other.kind == finding.kind).count();
            if due <= now && known < MAX_PER_KIND {
                found.push(finding);
            }
        }
        match sample.roster {
            _ if !sample.is_judge() => Vec::new(),
            Some(_) => found,
            None => sample.lost(sample.view.map(ClusterView::departures).unwrap_or_default()),
        }
    }
}

#[cfg(test)]
mod tests;
