//! Matches the claims of an OIDC token against the patterns of a policy rule.
//!
//! An issuer can leave out a claim that the person has. A rule that needs such a claim is
//! *undecided*: it grants nothing, and later rules grant no more than it would, because its author
//! may have put it first to restrict somebody.

use bbb_oidc::{ClaimError, Claims, claim};
use bbb_rows::InstanceSet;

use super::{PolicyFile, Rule, Selector, Subject, pattern::Pattern};
use crate::{
    identity::{Grant, Identity},
    rights::Rights,
};

/// Identity providers keep the case in which an email address was typed, but compare addresses
/// without case.
const CASE_INSENSITIVE_CLAIMS: [&str; 2] = ["email", "upn"];
/// The rights that store no result, and so do not depend on a scope.
const SCOPE_INDEPENDENT_RIGHTS: Rights = Rights::READER.with(Rights::ADMIN);

/// Checks that each claim matches one of its patterns. The error describes the first that does not.
pub(super) fn check(required: &[(String, Vec<Pattern>)], claims: &Claims) -> Result<(), String> {
    for (name, patterns) in required {
        return Err(match claim(claims, name) {
            Ok(values) if matches(name, patterns, &values) => continue,
            Ok(values) => format!("the claim {name} is {values:?}"),
            Err(ClaimError::Missing) => {
                format!("the claim {name} is not among {:?}", claims.keys().collect::<Vec<_>>())
            }
            Err(why) => format!("the claim {name} {why}"),
        });
    }
    Ok(())
}

fn matches(name: &str, patterns: &[Pattern], values: &[String]) -> bool {
    let test = if CASE_INSENSITIVE_CLAIMS.contains(&name) {
        Pattern::matches_any_case
    } else {
        Pattern::matches
    };
    values.iter().any(|value| patterns.iter().any(|pattern| test(pattern, value)))
}

impl PolicyFile {
    /// Removes from the grants of `identity` the rights that an earlier, undecided rule would not
    /// give.
    pub(super) fn limit_by_undecided_rules(&self, subject: Subject<'_>, identity: &mut Identity) {
        for rule in self.rules.iter().filter(|rule| rule.is_undecided(subject)) {
            let scope = self.scope_of(rule, subject, &identity.name);
            let mut is_limited = false;
            for grant in identity.grants.iter_mut().filter(|grant| rule.could_override(grant)) {
                // Whether the grant confines results at least as strictly as the undecided rule
                // would. If not, the grant loses the rights that store results.
                let is_as_confined = match (&scope, &grant.scope) {
                    (Ok(None), _) => true,
                    (Ok(Some(own)), Some(other)) => {
                        own.name == other.name
                            && (own.shares || !other.shares)
                            && (other.is_external_only || !own.is_external_only)
                            && (own.pool.is_none() || own.pool == other.pool)
                    }
                    _ => false,
                };
                let upper_bound =
                    if is_as_confined { Rights::ALL } else { SCOPE_INDEPENDENT_RIGHTS };
                let rights = grant.rights.intersection(rule.rights).intersection(upper_bound);
                is_limited |= std::mem::replace(&mut grant.rights, rights) != rights;
            }
            let reason = identity.skipped.iter_mut().find(|(line, _)| *line == rule.line);
            if let Some((_, why)) = reason.filter(|_| is_limited) {
                *why += ". It may be the rule for you, so later rules grant no more than it would";
            }
        }
    }
}

impl Rule {
    fn is_undecided(&self, subject: Subject<'_>) -> bool {
        let (Selector::Issuer { name, claims: required, .. }, Subject::Claims(issuer, claims)) =
            (&self.selector, subject)
        else {
            return false;
        };
        let may_match = |(name, patterns): &(String, Vec<Pattern>)| {
            claim(claims, name)
                .map_or_else(ClaimError::is_unknown, |it| matches(name, patterns, &it))
        };
        name == issuer && check(required, claims).is_err() && required.iter().all(may_match)
    }

    /// Whether this rule comes before that of `grant`, and has an instance in common with it.
    fn could_override(&self, grant: &Grant) -> bool {
        let covers =
            |one: &str, other: &str| InstanceSet::matches(one, other.trim_end_matches('*'));
        let overlaps_grant = |own: &String| {
            grant.instances.iter().any(|other| covers(own, other) || covers(other, own))
        };
        grant.line >= Some(self.line) && self.instances.iter().any(overlaps_grant)
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    /// `first` completes a rule for the group `a`, which precedes a rule for all of example.com.
    fn identify(first: &str, claims: &Value) -> Identity {
        let text = format!(
            "[issuer.people]\nurl = 'https://login.example.com'\naudience = 'builds'\n\
             [[rule]]\nissuer = 'people'\n{first}\n\
             [[rule]]\nissuer = 'people'\nclaims.upn = '*@example.com'\ninstances = 'team/*'\nrights = ['upload', 'pages']"
        );
        let mut claims = claims.as_object().unwrap().clone();
        claims.extend([("sub".into(), json!("1")), ("upn".into(), json!("Ann@Example.COM"))]);
        let policy = PolicyFile::parse(text.as_bytes()).unwrap();
        policy.identify(Subject::Claims("people", &claims)).unwrap()
    }

    #[test]
    fn a_nested_claim_can_be_written_in_each_form_of_toml() {
        let claims = json!({ "realm_access": { "roles": ["a"] } });
        for form in [
            "claims = { 'realm_access.roles' = 'a' }",
            "claims = { realm_access.roles = 'a' }",
            "claims.realm_access = { roles = ['b', 'a'] }",
        ] {
            let identity = identify(&format!("{form}\nrights = 'metrics'"), &claims);
            assert_eq!(identity.rights_everywhere(), Rights::METRICS, "{form}");
        }
    }

    #[test]
    fn a_rule_whose_claim_was_left_out_limits_later_rules() {
        let reader = Rights::READ.with(Rights::PAGES);
        let whole = reader.with(Rights::UPLOAD);
        for (first, expected) in [
            ("rights = []", Rights::NONE),
            ("rights = ['pages', 'admin']", Rights::PAGES),
            ("rights = ['upload', 'pages', 'admin']", whole),
            ("rights = ['upload', 'pages']\nscope = '{identity}'", reader),
            ("rights = []\ninstances = 'team/secret'", Rights::NONE),
            ("rights = []\ninstances = 't*'", Rights::NONE),
            ("rights = []\ninstances = ['team', 'other/*']", whole),
            ("rights = []\nclaims.sub = '2'", whole),
        ] {
            let first = format!("claims.groups = 'a'\n{first}");
            let identity = identify(&first, &json!({ "_claim_names": { "groups": "src1" } }));
            assert_eq!(identity.rights_anywhere(), expected, "{first}");
            let text = identity.to_string();
            assert!(text.contains("too many values"), "{text}");
            assert_eq!(text.contains("grant no more"), expected != whole, "{text}");
            assert_eq!(identify(&first, &json!({})).rights_anywhere(), whole, "{first}");
        }
    }

    #[test]
    fn after_an_undecided_rule_only_a_scope_that_is_as_strict_keeps_its_uploads() {
        let claims = json!({ "_claim_names": { "groups": "src1" } });
        let may_upload = |undecided: &str, later: &str| {
            let rules = format!(
                "claims.groups = 'a'\nrights = 'upload'\n{undecided}\n\
                 [[rule]]\nanyone = true\nrights = 'upload'\n{later}"
            );
            identify(&rules, &claims).rights_anywhere().allows_any(Rights::UPLOAD)
        };
        let ever_stricter = [
            "scope = 's'\nshare = true",
            "scope = 's'",
            "scope = 's'\nworkers = 'external'",
            "scope = 's'\nworkers = 'external'\npool = 'p'",
        ];
        for (required, undecided) in ever_stricter.iter().enumerate() {
            for (given, later) in ever_stricter.iter().enumerate() {
                assert_eq!(may_upload(undecided, later), given >= required, "{required} {given}");
            }
        }
        assert!(!may_upload("scope = 's'", "scope = 'other'"));
    }
}
