//! Changes the machines one at a time, and keeps the nodes' rosters current.

use std::time::Instant;

use bbb_client::print;
use bbb_flags::{
    machine_list::ListedMachine,
    roster::{self, Roster, RosterEntry},
};
use futures::{StreamExt as _, stream};

use super::{
    checks::{PARALLEL_CHECKS, PrintedWarnings, required_peers},
    folder::Folder,
    node::Node,
    plan::Step,
    removal::Removal,
};

/// Nodes that do not run or fail come first, so that capacity grows before it shrinks. Among the
/// others, those without slots come first, so that one of them is the oldest and leads in the end.
/// Workers need the nodes, and so come last.
pub(super) fn sort(nodes: &mut [Node]) {
    nodes.sort_by_key(|Node { machine, plan, is_broken, .. }| {
        let installed = &machine.installed;
        (
            machine.is_worker,
            installed.is_running,
            !installed.is_interrupted,
            !is_broken,
            plan.has_slots,
        )
    });
}

/// The folder's machines and those that are yet to leave, with the names that are known so far.
pub(super) fn roster(
    folder: &Folder,
    nodes: &[Node],
    earlier: &Roster,
    skipped: &[ListedMachine],
    removals: &[Removal],
) -> Roster {
    let entry = |(machine, is_worker): (&ListedMachine, bool)| RosterEntry {
        host: machine.host.clone(),
        name: earlier
            .machines
            .iter()
            .find(|entry| machine.is(&entry.host))
            .and_then(|entry| entry.name.clone()),
        is_worker,
        is_skipped: skipped.iter().any(|left_out| left_out.is(&machine.host)),
    };
    let leaving = removals.iter().map(|removal| (&removal.machine, removal.is_worker));
    let deploy = folder.history.ids().last().map_or(0, |id| id.number);
    let mut roster =
        Roster { deploy, machines: folder.listed().chain(leaving).map(entry).collect() };
    nodes.iter().for_each(|node| note_name(&mut roster, node));
    roster
}

pub(super) async fn apply(
    folder: &Folder,
    nodes: &mut [Node],
    roster: &mut Roster,
    warnings: &mut PrintedWarnings,
) -> anyhow::Result<()> {
    for index in 0..nodes.len() {
        let peers = required_peers(&nodes[index], nodes);
        let began = Instant::now();
        let node = &mut nodes[index];
        let host = node.machine.session.host.clone();
        let step = node.plan.step;
        match step {
            Step::Nothing => continue,
            Step::Update => {}
            Step::Start => print(&format!("{host}: starting\n")),
            Step::Restart => print(&format!("{host}: draining and restarting\n")),
        }
        let new_warnings = match node.apply(folder, &peers).await {
            Ok(warnings) => warnings,
            Err(error) => {
                let advice = if node.machine.session.is_lost().await {
                    format!(". Run deploy again, with --skip={host} if it stays away")
                } else {
                    String::new()
                };
                discard(&nodes[index + 1..]).await;
                anyhow::bail!(
                    "{host}: {error:#}\nThe machines after {host} in the plan are unchanged{advice}"
                );
            }
        };
        node.is_broken = false;
        note_name(roster, node);
        publish(node, roster).await?;
        print(&match step {
            Step::Update if node.plan.changes.is_empty() => format!("{host}: updated\n"),
            Step::Update => format!("{host}: updated; it loads the files within 15 s\n"),
            _ => format!("{host}: healthy after {} s\n", began.elapsed().as_secs()),
        });
        new_warnings.iter().for_each(|it| warnings.print_once(&format!("{host}: "), it));
    }
    Ok(())
}

/// Gives a node the roster, unless it has that already.
pub(super) async fn publish(node: &mut Node, roster: &Roster) -> anyhow::Result<()> {
    let machine = &mut node.machine;
    let is_current = machine.installed.roster().as_ref() == Some(roster);
    if machine.listed.is_some() && !machine.is_worker && !is_current {
        let bytes = serde_json::to_vec(roster)?;
        let sent = machine.session.send("publish", &bytes).await;
        sent.map_err(|error| error.context(machine.session.to_string()))?;
        machine.installed.files.insert(roster::file_name().to_owned(), bytes);
    }
    Ok(())
}

/// A machine that cannot be reached keeps its stage until the next run.
pub(super) async fn discard(nodes: &[Node]) {
    let discard = async |node: &Node| drop(node.machine.session.step("discard", &[]).await);
    stream::iter(nodes).for_each_concurrent(PARALLEL_CHECKS, discard).await;
}

fn note_name(roster: &mut Roster, node: &Node) {
    if let Some(listed) = &node.machine.listed
        && let Some(entry) = roster.machines.iter_mut().find(|entry| listed.is(&entry.host))
    {
        entry.name = node.machine.installed.name.clone().or(entry.name.take());
    }
}
