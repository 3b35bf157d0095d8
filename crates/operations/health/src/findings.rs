//! Merges the health findings of this node, of other members (from gossip) and of workers (from the
//! scheduler) into the one list that operators see.

use bbb_membership::{ClusterView, MemberAlerts, MemberLoad};

use super::{
    causes::{MAX_NAMED, joined},
    kinds::{self, FindingKind},
    machines,
};

/// The details of one of this node's own findings.
#[derive(Clone, Debug)]
pub(super) struct Diagnosis {
    pub(super) cause: String,
    pub(super) remedy: String,
}

/// A current health problem of one or more nodes, with its cause and remedy.
#[derive(Clone, Debug)]
pub struct Finding {
    /// Which problem it is.
    pub kind: &'static FindingKind,
    /// The names of the nodes and external workers that have it.
    pub nodes: Vec<String>,
    /// What this node or the scheduler has observed. Other nodes advertise only the kind.
    pub cause: Option<String>,
    /// The remedy for that cause, or else the one of the kind.
    pub remedy: String,
}

impl Finding {
    /// What is wrong, and where.
    pub fn title(&self) -> String {
        let (named, more) = self.nodes.split_at(self.nodes.len().min(MAX_NAMED));
        let mut names = named.join(", ");
        if !more.is_empty() {
            names += &format!(" and {} more", more.len());
        }
        self.kind.title.replace("{nodes}", &names)
    }

    /// Those of `nodes` that have the problem themselves, and do not merely report one of the
    /// cluster, its bucket or a client's token.
    pub fn unhealthy_nodes(&self) -> Vec<String> {
        let is_own = |name: &&String| {
            self.kind.title.contains("{nodes}")
                && (*self.kind != kinds::TOKEN_EXPIRING || bbb_scheduler::is_external(name))
        };
        self.nodes.iter().filter(is_own).cloned().collect()
    }

    /// The cause as a sentence, if this node knows it.
    pub fn sentence(&self) -> Option<String> {
        let mut characters = self.cause.as_ref()?.chars();
        Some(format!("{}{}.", characters.next()?.to_uppercase(), characters.as_str()))
    }

    /// The form in `/cluster` and `/status.json`.
    pub fn as_json(&self) -> serde_json::Value {
        serde_json::json!({
            "kind": self.kind.id,
            "severity": self.kind.severity.name(),
            "title": self.title(),
            "nodes": self.nodes,
            "cause": self.sentence(),
            "remedy": self.remedy,
        })
    }
}

pub(super) const fn advertises(load: &MemberLoad, kind: &FindingKind) -> bool {
    load.findings & kind.bit != 0
}

/// Merges the findings of the node `name`, whose diagnoses `own` gives, with those of the other
/// members. `alerts` are that node's. `add_workers` completes each finding with what the scheduler
/// knows.
pub(super) fn merge(
    name: &str,
    own: impl Fn(&FindingKind) -> Option<Diagnosis>,
    alerts: &MemberAlerts,
    view: Option<&ClusterView>,
    add_workers: impl Fn(&mut Finding),
) -> Vec<Finding> {
    let findings = kinds::ALL.iter().map(|&kind| {
        if machines::KINDS.contains(&kind) {
            let others = view.into_iter().flat_map(ClusterView::others);
            let all = others.flat_map(|it| &it.properties.alerts.machines).chain(&alerts.machines);
            let (nodes, cause) = machines::describe(all.filter(|it| it.kind == kind.id));
            let mut remedy = kind.remedy.to_owned();
            if *kind == kinds::MACHINE_MISSING && alerts.deploy.is_some() {
                remedy += " If it is gone for good, run deploy --remove HOST.";
            }
            return Finding { kind, nodes, cause, remedy };
        }
        let (cause, remedy) = match own(kind) {
            Some(Diagnosis { cause, remedy }) => (Some(cause), remedy),
            None => (None, kind.remedy.to_owned()),
        };
        let mut nodes = Vec::from_iter(cause.as_ref().map(|_| name.to_owned()));
        let others = view.into_iter().flat_map(ClusterView::others);
        let others = others.filter(|member| advertises(&member.properties.load, kind));
        nodes.extend(others.map(|member| member.id.name.to_string()));
        // Of all causes, members advertise only that of stepping aside.
        let unfit =
            view.filter(|_| *kind == kinds::UNFIT).into_iter().flat_map(ClusterView::others);
        let unfit = unfit.filter_map(|it| {
            Some(format!("node {}: {}", it.id.name, it.properties.unfit.as_ref()?))
        });
        let cause = joined(cause.into_iter().chain(unfit.take(MAX_NAMED)));
        let mut finding = Finding { kind, nodes, cause, remedy };
        add_workers(&mut finding);
        finding
    });
    let mut findings: Vec<_> = findings.filter(|finding| !finding.nodes.is_empty()).collect();
    // Without any worker, the properties of the refused actions do not matter.
    if findings.iter().any(|finding| *finding.kind == kinds::NO_WORKER) {
        findings.retain(|finding| *finding.kind != kinds::REFUSED_ACTIONS);
    }
    findings
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn many_full_disks_make_one_title() {
        let nodes = (1..6).map(|number| format!("n{number}")).collect();
        let finding =
            Finding { kind: &kinds::DISK_FULL, nodes, cause: None, remedy: String::new() };
        assert_eq!(finding.title(), "The disk is full on n1, n2, n3 and 2 more");
    }
}
