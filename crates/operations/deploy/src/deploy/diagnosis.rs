//! Reads the report of `doctor --json`, by which `deploy` judges a machine. This module is pure.

use std::{collections::BTreeSet, net::SocketAddr};

use anyhow::Context as _;
use serde::Deserialize;

/// What `doctor` has found on a machine.
#[derive(Deserialize)]
pub(super) struct Diagnosis {
    findings: Vec<Finding>,
}

/// What a machine is judged by.
#[derive(Default)]
pub(super) struct Expected<'a> {
    /// The nodes that it must reach. Others may fail.
    pub(super) peers: &'a [SocketAddr],
    /// The name of its node. Without one, the findings of the running cluster do not count.
    pub(super) name: Option<&'a str>,
    /// The kinds of findings that the node had before.
    pub(super) known_kinds: Option<&'a BTreeSet<String>>,
    /// The checks that cannot pass yet.
    pub(super) waived_checks: &'a [&'a str],
}

#[derive(Deserialize)]
struct Finding {
    check: String,
    level: String,
    finding: String,
    fix: Option<String>,
    /// The kind of a finding of the running cluster.
    kind: Option<String>,
    /// The nodes that have such a finding, or the address of a peer that has failed its check.
    #[serde(default)]
    nodes: Vec<String>,
}

impl Diagnosis {
    /// `doctor` ends its report with a line of text if it has found an error. If it refuses the
    /// command line or the file of settings, that line is all.
    pub(super) fn parse(output: &str) -> anyhow::Result<Self> {
        let report = serde_json::Deserializer::from_str(output).into_iter().next();
        report.and_then(Result::ok).with_context(|| output.trim().replace(char::is_control, " "))
    }

    /// Fails with the first problem of each check, because the others mostly have the same cause.
    pub(super) fn judge(&self, expected: &Expected<'_>) -> anyhow::Result<()> {
        let mut problems =
            Vec::from_iter(self.findings.iter().filter(|finding| finding.violates(expected)));
        problems.dedup_by_key(|problem| &problem.check);
        let problems = Vec::from_iter(problems.into_iter().map(Finding::with_fix));
        anyhow::ensure!(problems.is_empty(), "{}", problems.join("\n    "));
        Ok(())
    }

    /// The kinds of the critical findings of the node `name`, or without one of all nodes.
    pub(super) fn critical_kinds(&self, name: Option<&str>) -> BTreeSet<String> {
        let critical = self.findings.iter().filter(|finding| finding.level == "error");
        let own = critical.filter(|finding| name.is_none_or(|name| finding.is_about(name)));
        own.filter_map(|finding| finding.kind.clone()).collect()
    }

    pub(super) fn fails_to_reach(&self, peer: SocketAddr) -> bool {
        self.findings
            .iter()
            .any(|finding| finding.check == "peers" && finding.is_about(&peer.to_string()))
    }

    pub(super) fn warnings(&self, checks: &[&str]) -> Vec<String> {
        let is_shown =
            |finding: &&Finding| finding.level == "warning" && checks.contains(&&*finding.check);
        self.findings.iter().filter(is_shown).map(Finding::with_fix).collect()
    }
}

impl Finding {
    fn violates(&self, expected: &Expected<'_>) -> bool {
        match &*self.check {
            check if expected.waived_checks.contains(&check) => false,
            // A peer that cannot be reached is only a warning for `doctor`, which does not know
            // that it runs.
            "peers" if !self.nodes.is_empty() => {
                expected.peers.iter().any(|peer| self.is_about(&peer.to_string()))
            }
            "health" => {
                let is_known = |kind| expected.known_kinds.is_some_and(|all| all.contains(kind));
                let is_new = self.kind.as_ref().is_some_and(|kind| !is_known(kind));
                let is_own = expected.name.is_some_and(|name| self.is_about(name));
                self.level == "error" && is_new && is_own
            }
            _ => self.level == "error",
        }
    }

    fn is_about(&self, node: &str) -> bool {
        self.nodes.iter().any(|name| name == node)
    }

    fn with_fix(&self) -> String {
        let fix = self.fix.as_deref().unwrap_or_default();
        format!("{}. {fix}", self.finding.trim_end_matches('.')).replace(char::is_control, " ")
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_node_is_judged_by_its_own_new_findings_and_by_the_peers_that_it_must_reach() {
        let passes = |check, level, kind: Option<&str>, node| {
            let finding = json!({"check": check, "level": level, "finding": "", "kind": kind, "nodes": [node]});
            let expected = Expected {
                peers: &["10.0.0.2:1".parse().unwrap()],
                name: Some("a"),
                known_kinds: Some(&["disk_full".to_owned()].into()),
                waived_checks: &["link"],
            };
            let report = format!("{}\nthe node would not work", json!({"findings": [finding]}));
            Diagnosis::parse(&report).unwrap().judge(&expected).is_ok()
        };
        assert!(passes("health", "error", Some("disk_full"), "a"));
        assert!(passes("health", "error", Some("bucket_failing"), "b"));
        assert!(!passes("health", "error", Some("bucket_failing"), "a"));
        assert!(passes("peers", "error", None, "10.0.0.3:1"));
        assert!(!passes("peers", "warning", None, "10.0.0.2:1"));
        assert!(passes("link", "error", None, "") && !passes("bucket", "error", None, ""));
    }
}
