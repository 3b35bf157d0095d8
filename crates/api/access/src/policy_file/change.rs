//! What a change of the policy does to a token, for the plan of `deploy`.

use std::{collections::BTreeSet, fmt};

use super::{PolicyFile, Subject};
use crate::{identity::Identity, rights::Rights};

/// The difference between the permissions of a token under two policies.
#[derive(Debug)]
pub struct TokenChange {
    name: String,
    /// Such as `gains upload`.
    effects: BTreeSet<String>,
    /// Whether no rule names the token any more.
    pub loses_rule: bool,
}

impl TokenChange {
    /// `None` if the token `name` may do the same under both.
    pub fn of(name: &str, old: &PolicyFile, new: &PolicyFile) -> Option<Self> {
        let [old, new] = [old, new].map(|policy| policy.identify(Subject::Token(name)).ok());
        let (old, new) = (old?, new?);
        // Each pattern stands for the instances that it covers, since it covers itself.
        let patterns = [&old, &new].into_iter().flat_map(|identity| &identity.grants);
        let patterns = BTreeSet::from_iter(patterns.flat_map(|grant| grant.instances.iter()));
        let mut effects = BTreeSet::new();
        for pattern in &patterns {
            let place = match pattern.as_str() {
                "*" if patterns.len() == 1 => String::new(),
                "*" => " in other instances".to_owned(),
                _ => format!(" in the instances {pattern:?}"),
            };
            effects.extend(differences(&old, &new, pattern).map(|effect| effect + &place));
        }
        let loses_rule = old.has_own_rule() && !new.has_own_rule();
        (loses_rule || !effects.is_empty()).then(|| Self {
            name: name.to_owned(),
            effects,
            loses_rule,
        })
    }
}

impl fmt::Display for TokenChange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let rule = self.loses_rule.then_some("has no rule any more");
        let parts = Vec::from_iter(rule.into_iter().chain(self.effects.iter().map(String::as_str)));
        write!(f, "The token {} {}.", self.name, parts.join("; it "))
    }
}

fn differences(old: &Identity, new: &Identity, instance: &str) -> impl Iterator<Item = String> {
    let [old, new] = [old, new].map(|identity| identity.grant(instance));
    let [had, has] = [old, new].map(|grant| grant.map_or(Rights::NONE, |it| it.rights));
    let rights = [("gains", has.without(had)), ("loses", had.without(has))].into_iter();
    let rights = rights.filter(|(_, rights)| *rights != Rights::NONE);
    let scope = old.zip(new).and_then(|(old, new)| match (&old.scope, &new.scope) {
        (Some(_), None) => Some("leaves its scope and writes for all clients".to_owned()),
        (None, Some(scope)) => Some(format!("gets the scope {}", scope.name)),
        _ => None,
    });
    rights.map(|(verb, rights)| format!("{verb} {rights}")).chain(scope)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_change_names_what_a_token_gains_and_loses() {
        let policy =
            |rest: &str| PolicyFile::parse(format!("[[rule]]\n{rest}").as_bytes()).unwrap();
        let old = policy("token = 'ci/*'\nrights = ['read', 'upload']");
        for (new, expected) in [
            ("token = 'ci/main'\nrights = ['upload', 'read']", None),
            (
                "token = 'cl/*'\nrights = ['read', 'upload']",
                Some("The token ci/main has no rule any more; it loses read, upload."),
            ),
            (
                "token = 'ci/*'\nrights = ['read', 'execute']",
                Some("The token ci/main gains execute; it loses upload."),
            ),
            (
                "token = 'ci/*'\nrights = ['read', 'upload']\ninstances = ['app']",
                Some("The token ci/main loses read, upload in other instances."),
            ),
            (
                "token = 'ci/*'\nrights = ['read', 'upload']\nscope = 'ci'",
                Some("The token ci/main gets the scope ci."),
            ),
        ] {
            let change = TokenChange::of("ci/main", &old, &policy(new));
            assert_eq!(change.map(|it| it.to_string()).as_deref(), expected);
        }
    }
}
