//! The list of machines in `status`: the members, the external workers, and those that are lost.

use bbb_client::VERSION;
use bbb_health::Finding;
use bbb_membership::Member;
use bbb_scheduler::{Snapshot, WorkerState, is_external};
use serde::Serialize;

use crate::operator::NodeState;

const HEADINGS: [&str; 6] = ["NAME", "ROLE", "SLOTS", "VERSION", "STATE", "DEPLOY"];
/// Stands in the table for what is not known.
const UNKNOWN: &str = "-";

/// One machine. What is not known of it is `None`.
#[derive(Default, Serialize)]
pub(super) struct Machine {
    name: String,
    /// `leader`, `member` or `worker`.
    role: Option<&'static str>,
    slots: Option<u32>,
    version: Option<String>,
    /// `ok`, `stopping`, `lost`, or the machine's first finding.
    state: &'static str,
    /// The number of the last run of `deploy` that has reached a node.
    deploy: Option<u64>,
}

/// The nodes, then the external workers, then the lost machines.
pub(super) fn list(
    node: &NodeState,
    findings: &[Finding],
    snapshot: Option<&Snapshot>,
) -> Vec<Machine> {
    let state = |name: &str, is_stopping| {
        let is_own = |it: &&Finding| it.unhealthy_nodes().iter().any(|other| other == name);
        let finding = findings.iter().find(is_own).map(|finding| finding.kind.state.name());
        if is_stopping { "stopping" } else { finding.unwrap_or("ok") }
    };
    let mut machines = match node.view() {
        Some(view) => {
            let member = |Member { id, properties }: &Member| Machine {
                name: id.name.to_string(),
                role: Some(if *id == view.leader().id { "leader" } else { "member" }),
                slots: Some(properties.slots),
                version: Some(properties.version.clone()),
                state: state(&id.name, properties.is_stopping()),
                deploy: properties.alerts.deploy,
            };
            view.members().iter().map(member).collect()
        }
        None => vec![Machine {
            name: node.offer.name.clone(),
            role: Some("leader"),
            slots: Some(node.offer.slots),
            version: Some(VERSION.to_owned()),
            state: state(&node.offer.name, false),
            deploy: node.health.last_deploy(),
        }],
    };
    let worker = |WorkerState { offer, draining, quarantine_reason, .. }: &WorkerState| Machine {
        name: offer.name.clone(),
        role: Some("worker"),
        slots: Some(offer.slots),
        version: Some(offer.version.clone()).filter(|version| !version.is_empty()),
        state: if quarantine_reason.is_some() {
            "taken out"
        } else {
            state(&offer.name, *draining)
        },
        deploy: None,
    };
    let workers = snapshot.iter().flat_map(|snapshot| &snapshot.workers);
    machines.extend(workers.filter(|it| is_external(&it.offer.name)).map(worker));
    machines.sort_by_key(|machine| (is_external(&machine.name), machine.name.clone()));
    let lost = node.health.lost_machines().into_iter();
    machines.extend(lost.map(|name| Machine { name, state: "lost", ..Machine::default() }));
    machines
}

/// The lines of a table with aligned columns.
pub(super) fn table(machines: &[Machine]) -> Vec<String> {
    let cells = |machine: &Machine| {
        let cells = [
            Some(machine.name.clone()),
            machine.role.map(str::to_owned),
            machine.slots.map(|slots| slots.to_string()),
            machine.version.clone(),
            Some(machine.state.to_owned()),
            machine.deploy.map(|number| number.to_string()),
        ];
        cells.map(|cell| cell.unwrap_or_else(|| UNKNOWN.to_owned()))
    };
    let mut rows = vec![HEADINGS.map(str::to_owned)];
    rows.extend(machines.iter().map(cells));
    let widths: [_; HEADINGS.len()] = std::array::from_fn(|column| {
        rows.iter().map(|row| row[column].chars().count()).max().unwrap_or(0)
    });
    let line = |row: &[String; HEADINGS.len()]| {
        let cells = row.iter().zip(widths).map(|(cell, width)| format!("{cell:width$}"));
        Vec::from_iter(cells).join("  ").trim_end().to_owned()
    };
    rows.iter().map(line).collect()
}
