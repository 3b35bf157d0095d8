//! Checks all machines that are to change, before any does. Also finds the nodes that fail already,
//! so that their faults do not keep their cure from the others.

use std::{collections::BTreeSet, net::SocketAddr};

use bbb_client::print;
use futures::{StreamExt as _, stream};

use super::{
    binary::Binary,
    diagnosis::{Diagnosis, Expected},
    folder::Folder,
    node::Node,
    plan::Step,
};

/// How many machines are checked at once.
pub(super) const PARALLEL_CHECKS: usize = 8;
/// The warnings of other checks depend on the unit, outside of which the staged files are checked.
const SHOWN_WARNINGS: [&str; 5] = ["settings", "bucket", "clock", "tls", "access"];
/// A file that a running node loads again has no effect on these checks.
const CHECKS_OF_A_START: [&str; 7] =
    ["bucket", "clock", "disk", "link", "peers", "ports", "sandbox"];

/// The warnings that one run of `deploy` has printed, without their measurements.
#[derive(Default)]
pub(super) struct PrintedWarnings(BTreeSet<String>);

impl PrintedWarnings {
    /// Prints `warning` after `prefix`, unless an earlier one differs only in its numbers.
    pub(super) fn print_once(&mut self, prefix: &str, warning: &str) {
        if self.0.insert(warning.replace(|it: char| it.is_ascii_digit() || it == '.', "")) {
            print(&format!("Warning: {prefix}{warning}\n"));
        }
    }
}

/// What `doctor` says about a machine.
struct Examination {
    version: String,
    /// With the staged files.
    next: Diagnosis,
    /// With the installed files, if the node is to restart.
    present: Option<Diagnosis>,
}

/// Prints each machine's verdict. Returns the warnings, or `None` if a check has failed.
pub(super) async fn run(
    folder: &Folder,
    binary: &Binary,
    nodes: &mut [Node],
) -> Option<BTreeSet<String>> {
    let examine = async |node: &Node| {
        if node.plan.step == Step::Nothing {
            return None;
        }
        let peers = peers_of(node, nodes.iter());
        let examination = async {
            let (version, next) = node.check(folder, binary, &peers).await?;
            let present = if node.plan.step == Step::Restart {
                node.diagnose(&peers).await.ok()
            } else {
                None
            };
            anyhow::Ok(Examination { version, next, present })
        };
        Some(examination.await)
    };
    let all: Vec<_> = stream::iter(&*nodes).map(examine).buffered(PARALLEL_CHECKS).collect().await;
    let examined = Vec::from_iter(all.iter().map(|outcome| outcome.as_ref()?.as_ref().ok()));
    for (node, own) in nodes.iter_mut().zip(&examined) {
        if let Some(own) = own {
            note_present_faults(node, own, &examined);
        }
    }
    let mut warnings = Some(BTreeSet::new());
    for (node, examination) in nodes.iter().zip(all) {
        let Some(examination) = examination else { continue };
        let session = &node.machine.session;
        match examination
            .and_then(|examined| judge(node, nodes, &examined.next).map(|()| examined.next))
        {
            Ok(diagnosis) => {
                print(&format!("{session}: checked\n"));
                warnings.iter_mut().for_each(|all| all.extend(diagnosis.warnings(&SHOWN_WARNINGS)));
            }
            Err(problem) => {
                print(&format!("{session}: {problem:#}\n"));
                warnings = None;
            }
        }
    }
    warnings
}

/// The running nodes that `node` must reach.
pub(super) fn required_peers(node: &Node, all: &[Node]) -> Vec<SocketAddr> {
    peers_of(node, all.iter().filter(|other| !other.is_broken))
}

fn peers_of<'a>(node: &Node, others: impl Iterator<Item = &'a Node>) -> Vec<SocketAddr> {
    let addresses = others.filter_map(|other| other.machine.installed.address);
    let is_peer =
        |address: &_| !node.machine.is_worker && Some(*address) != node.machine.installed.address;
    addresses.filter(is_peer).collect()
}

fn note_present_faults(node: &mut Node, own: &Examination, all: &[Option<&Examination>]) {
    let installed = &node.machine.installed;
    node.new_version = Some(own.version.clone());
    // A node that does not run may get any finding that the cluster has.
    let (sources, name) = match node.plan.step {
        Step::Start => (all, None),
        _ => (&[Some(own)][..], installed.name.as_deref()),
    };
    let diagnoses = sources
        .iter()
        .flatten()
        .flat_map(|examined| examined.present.iter().chain([&examined.next]));
    node.known_kinds = diagnoses.flat_map(|diagnosis| diagnosis.critical_kinds(name)).collect();
    let Some(present) = &own.present else { return };
    let own_faults = Expected { waived_checks: &["peers"], ..Expected::default() };
    node.has_failing_settings = !installed.is_interrupted && present.judge(&own_faults).is_err();
    let mut others = all.iter().flatten().filter_map(|examined| examined.present.as_ref());
    let is_cut_off =
        installed.address.is_some_and(|own| others.any(|other| other.fails_to_reach(own)));
    let has_findings = present.judge(&Expected { name, ..own_faults }).is_err();
    node.is_broken |= is_cut_off || has_findings;
}

fn judge(node: &Node, all: &[Node], diagnosis: &Diagnosis) -> anyhow::Result<()> {
    // A worker may have no token yet. With another header or certificate, `doctor` does not
    // recognize a running node on its port.
    let waived_checks: &[&str] = match node.plan.step {
        Step::Start => &["link"],
        Step::Restart => &["link", "ports"],
        Step::Nothing | Step::Update => &CHECKS_OF_A_START,
    };
    let peers = &required_peers(node, all);
    diagnosis.judge(&Expected { peers, waived_checks, ..Expected::default() })
}
