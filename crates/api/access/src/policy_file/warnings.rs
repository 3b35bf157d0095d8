//! Lints a valid policy file for rules that are shadowed, can never match or grant too much. The
//! node logs the warnings, and `doctor` prints them.
//!
//! These are warnings and not errors, because such a rule may be intended, and because a new
//! lint must not keep a file from loading.

mod exposure;
mod mistake;
mod shadowing;
#[cfg(test)]
mod tests;

use std::fmt;

use self::mistake::Mistake;
use super::{PolicyFile, Rule, Selector, Subject, pattern::Pattern, preset::Preset};
use crate::{entries::check_token_name, rights::Rights};

/// Git allows none of these in the name of a branch. People write them in lists and regular
/// expressions.
const NOT_IN_BRANCHES: [char; 7] = [' ', '~', '^', ':', '?', '[', '\\'];

/// A probable mistake in a file that is in force all the same.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PolicyWarning {
    /// Counts from 1.
    pub line: usize,
    /// What is wrong there, and what follows from it.
    pub what: String,
    /// What to change.
    pub fix: &'static str,
}

impl PolicyFile {
    /// The probable mistakes, by line.
    pub fn warnings(&self) -> Vec<PolicyWarning> {
        let mut found = Vec::new();
        for (index, rule) in self.rules.iter().enumerate() {
            let mistakes = shadowing::of(rule, &self.rules[..index]).into_iter();
            let mistakes = mistakes.chain(never_matching(rule)).chain(exposure::of(self, rule));
            found.extend(mistakes.map(|mistake| (rule.line, mistake)));
        }
        if self.rules.is_empty() {
            let what = "the file has no rule, so only the headers of the flags have any rights";
            found.push((1, (what.to_owned(), "Add a [[rule]] for each kind of client.")));
        }
        found.extend(self.unusable_credentials());
        found.sort_by_key(|(line, _)| *line);
        found.into_iter().map(|(line, (what, fix))| PolicyWarning { line, what, fix }).collect()
    }

    fn unusable_credentials(&self) -> Vec<(usize, Mistake)> {
        let mut found = Vec::new();
        // An error from `matches` means that the rule is for this issuer but for other claims,
        // which is enough here.
        let has_rule =
            |subject| self.rules.iter().any(|rule| rule.selector.matches(subject).unwrap_or(true));
        for (name, line) in &self.token_lines {
            if !has_rule(Subject::Token(name)) {
                let what = format!("no rule is for the token {name:?}, so it has no rights");
                found.push((*line, (what, "Add a rule, or give it a name that a rule has.")));
            }
        }
        let no_claims = bbb_oidc::Claims::new();
        for (name, issuer) in &self.issuers {
            if !has_rule(Subject::Claims(name, &no_claims)) {
                let what =
                    format!("no rule is for the issuer {name}, so its tokens have no rights");
                found.push((issuer.line, (what, "Add a rule with this issuer.")));
            }
            if issuer.preset.is_some() && issuer.url.ends_with('/') {
                let what = "no token matches this url, because the claim iss does not end in /";
                found.push((issuer.line, (what.to_owned(), "Remove the last /.")));
            }
        }
        found
    }
}

/// The patterns of `rule` that no credential can match, and a right that cannot apply.
fn never_matching(rule: &Rule) -> Vec<Mistake> {
    let mut found = Vec::new();
    let mut check = |key: &str, patterns: &[Pattern], is_wrong: &dyn Fn(&str) -> bool, fix| {
        if patterns.is_empty() && key != "trusted_branches" {
            found.push((format!("{key} is empty, so this rule never applies"), "Give a pattern."));
        }
        let wrong = patterns.iter().map(Pattern::text).filter(|text| is_wrong(text));
        found.extend(wrong.map(|text| (format!("{text:?} in {key} can never match"), fix)));
    };
    match &rule.selector {
        Selector::Anyone | Selector::BuiltIn(_) => {}
        Selector::Token(patterns) => check(
            "token",
            patterns,
            &|text| check_token_name(&text.replace('*', "x")).is_err(),
            "Write the name as in `token create`, without token: in front, and several names as a list.",
        ),
        Selector::Certificate(patterns) => check(
            "certificate",
            patterns,
            &|text| ["certificate:", "CN=", "/CN="].iter().any(|start| text.starts_with(start)),
            "Write the common name alone.",
        ),
        Selector::Issuer { claims, repository, .. } => {
            let preset = repository.as_ref().map(|it| it.preset);
            for (claim, patterns) in claims {
                check(
                    &format!("the claim {claim}"),
                    patterns,
                    &|text| claim == "ref" && preset.is_some_and(|it| is_wrong_ref(it, text)),
                    "GitHub's claim ref is like refs/heads/main, and GitLab's like main.",
                );
            }
            check(
                "trusted_branches",
                repository.as_ref().map_or(&[], |it| &it.trusted_branches),
                &|text| {
                    text.starts_with("refs/")
                        || text.starts_with('/')
                        || text.contains(NOT_IN_BRANCHES)
                },
                "Write the name of the branch alone, like main or release/*, and several names as a list.",
            );
        }
    }
    if rule.rights == Rights::METRICS && !rule.instances.iter().any(|it| it == "*") {
        let what =
            "the permission metrics counts only in all instances, so this rule opens nothing";
        found.push((what.to_owned(), "Leave out instances."));
    }
    if rule.rights.allows_any(Rights::INTERNET) && !rule.rights.allows_any(Rights::RUN) {
        let what =
            "the permission internet counts only for the runners of run, which this rule lacks";
        found.push((what.to_owned(), "Add run, or give network to actions that need it."));
    }
    found
}

fn is_wrong_ref(preset: Preset, pattern: &str) -> bool {
    match (preset, pattern.split_once('*')) {
        (Preset::Gitlab, _) => pattern.starts_with("refs/heads/"),
        (Preset::Github, Some((start, _))) if "refs/".starts_with(start) => false,
        (Preset::Github, _) => !pattern.starts_with("refs/"),
    }
}

impl fmt::Display for PolicyWarning {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "line {}: {}", self.line, self.what)
    }
}
