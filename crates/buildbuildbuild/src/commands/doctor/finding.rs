//! Collects the results of `doctor`'s checks, and prints them as text or JSON. A warning or an
//! error comes with its consequence and its fix.

use std::fmt::{self, Display};

use bbb_html::format::plural;
use serde::Serialize;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Level {
    Ok,
    /// The node works, but is slow, unsafe or likely to fail later.
    Warning,
    /// The node or its clients do not work.
    Error,
}

#[derive(Debug, Serialize)]
struct Finding {
    check: &'static str,
    level: Level,
    #[serde(rename = "finding")]
    what: String,
    consequence: Option<String>,
    fix: Option<String>,
    /// The kind of a finding of the running cluster.
    #[serde(skip_serializing_if = "Option::is_none")]
    kind: Option<String>,
    /// The nodes that have such a finding, or the address of a peer that has failed its check.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    nodes: Vec<String>,
}

/// All findings, in the order of their checks.
#[derive(Debug, Default, Serialize)]
pub(super) struct Findings(Vec<Finding>);

/// Adds the findings of one check.
pub(super) struct Check<'a> {
    name: &'static str,
    findings: &'a mut Vec<Finding>,
    kind: Option<String>,
    nodes: Vec<String>,
}

impl Findings {
    pub(super) const fn for_check(&mut self, name: &'static str) -> Check<'_> {
        Check { name, findings: &mut self.0, kind: None, nodes: Vec::new() }
    }

    pub(super) fn count(&self, level: Level) -> u64 {
        self.0.iter().filter(|finding| finding.level == level).count() as u64
    }
}

impl Check<'_> {
    /// Says for programs what the next finding is about.
    pub(super) fn about(&mut self, kind: Option<&str>, nodes: &[String]) {
        self.kind = kind.map(str::to_owned);
        self.nodes = nodes.to_vec();
    }

    pub(super) fn ok(&mut self, what: impl Display) {
        self.add(Level::Ok, &what, None);
    }

    pub(super) fn warning(&mut self, what: impl Display, consequence: &str, fix: impl Display) {
        self.add(Level::Warning, &what, Some((consequence.to_owned(), fix.to_string())));
    }

    pub(super) fn error(&mut self, what: impl Display, consequence: &str, fix: impl Display) {
        self.add(Level::Error, &what, Some((consequence.to_owned(), fix.to_string())));
    }

    fn add(&mut self, level: Level, what: &dyn Display, advice: Option<(String, String)>) {
        let (consequence, fix) = advice.unzip();
        self.findings.push(Finding {
            check: self.name,
            level,
            what: what.to_string(),
            consequence,
            fix,
            kind: self.kind.take(),
            nodes: std::mem::take(&mut self.nodes)
                .into_iter()
                .filter(|_| level != Level::Ok)
                .collect(),
        });
    }
}

impl Display for Findings {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for Finding { check, level, what, consequence, fix, .. } in &self.0 {
            let level = ["ok", "WARNING", "ERROR"][*level as usize];
            // Findings quote files and servers, which must not control the terminal.
            writeln!(f, "{level:8}{check:9}{}", what.replace(char::is_control, " "))?;
            if let Some((consequence, fix)) = consequence.as_ref().zip(fix.as_ref()) {
                let [consequence, fix] =
                    [consequence, fix].map(|text| text.replace(char::is_control, " "));
                writeln!(f, "{:17}{consequence}\n{:17}Fix: {fix}", "", "")?;
            }
        }
        let errors = plural(self.count(Level::Error), "error");
        writeln!(f, "\n{errors}, {}", plural(self.count(Level::Warning), "warning"))
    }
}
