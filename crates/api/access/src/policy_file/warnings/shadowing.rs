//! The lint for policy rules that never apply, because the first matching rule decides and an
//! earlier rule matches the same credentials.

use bbb_rows::InstanceSet;

use super::mistake::Mistake;
use crate::{
    policy_file::{PolicyFile, Rule, Selector, pattern::Pattern},
    work_rule::WorkRule,
};

/// A warning if the `earlier` rules shadow `rule`, or one of its patterns.
pub(super) fn of(rule: &Rule, earlier: &[Rule]) -> Option<Mistake> {
    let fix = "The first rule that matches decides, so put the narrower rule first.";
    Some((describe(rule, earlier, |_| true)?, fix))
}

impl PolicyFile {
    /// Describes the first rule that is shadowed by one which allows more.
    pub(crate) fn shadowed_restriction(&self) -> Option<String> {
        self.rules.iter().enumerate().find_map(|(index, rule)| {
            let what = describe(rule, &self.rules[..index], |it| it.allows_more_than(rule))?;
            Some(format!("line {} of the policy: {what}", rule.line))
        })
    }
}

/// Names an earlier rule that shadows `rule` and satisfies `is_relevant`.
fn describe(rule: &Rule, earlier: &[Rule], is_relevant: impl Fn(&Rule) -> bool) -> Option<String> {
    // If earlier rules match all of `selector` in every instance of `rule`, returns the line of the
    // last relevant one.
    let shadowed_by = |selector: &Selector| {
        let shadowing = rule.instances.iter().map(|instance| {
            earlier.iter().find(|it| {
                // Only a worker's first rule counts, whatever its instances are.
                it.selector.covers(selector)
                    && (rule.work.is_some() || includes(&it.instances, instance))
            })
        });
        let shadowing = shadowing.collect::<Option<Vec<_>>>()?;
        shadowing.into_iter().filter(|it| is_relevant(it)).map(|it| it.line).max()
    };
    if let Some(line) = shadowed_by(&rule.selector) {
        return Some(format!(
            "this rule never applies, because the rule at line {line} matches first"
        ));
    }
    let (Selector::Token(patterns) | Selector::Certificate(patterns)) = &rule.selector else {
        return None;
    };
    let is_token = matches!(rule.selector, Selector::Token(_));
    let selector_of = if is_token { Selector::Token } else { Selector::Certificate };
    patterns.iter().find_map(|pattern| {
        let line = shadowed_by(&selector_of(vec![pattern.clone()]))?;
        Some(format!(
            "this rule never applies to {:?}, because the rule at line {line} matches first",
            pattern.text()
        ))
    })
}

/// Whether one of `patterns` matches all the instances or scopes that `pattern` matches.
fn includes(patterns: &[String], pattern: &str) -> bool {
    patterns.iter().any(|wide| InstanceSet::matches(wide, pattern))
}

impl Rule {
    /// Whether this rule is more permissive in any respect: rights, scope, sharing of results,
    /// trusted branches, choice of workers, slots, or the actions that a worker gets.
    fn allows_more_than(&self, other: &Self) -> bool {
        let max_slots = |rule: &Self| match rule.allowance.max_slots {
            0 => u32::MAX,
            limit => limit,
        };
        let trusts_more = |own: &Pattern| !other.trusted_branches().iter().any(|it| it.covers(own));
        let workers = self.work.as_ref().zip(other.work.as_ref());
        self.rights.intersection(other.rights) != self.rights
            || other.has_scope() && (!self.has_scope() || self.shares && !other.shares)
            || self.trusted_branches().iter().any(trusts_more)
            || other.is_external_only && !self.is_external_only
            || other.pool.is_some() && self.pool != other.pool
            || max_slots(self) > max_slots(other)
            || workers.is_some_and(|(own, other)| own.allows_more_than(other))
    }

    fn has_scope(&self) -> bool {
        self.scope.is_some()
            || matches!(self.selector, Selector::Issuer { repository: Some(_), .. })
    }

    fn trusted_branches(&self) -> &[Pattern] {
        match &self.selector {
            Selector::Issuer { repository: Some(repository), .. } => &repository.trusted_branches,
            _ => &[],
        }
    }
}

impl WorkRule {
    fn allows_more_than(&self, other: &Self) -> bool {
        let exceeds = |own: &[String], limit: &[String]| own.iter().any(|it| !includes(limit, it));
        let has_more_pools = |limit| self.pools.as_ref().is_none_or(|own| exceeds(own, limit));
        exceeds(&self.instances, &other.instances)
            || exceeds(&self.scopes, &other.scopes)
            || other.pools.as_deref().is_some_and(has_more_pools)
            || self.gets_secrets && !other.gets_secrets
            || self.shares && !other.shares
    }
}

impl Selector {
    /// Whether it matches every credential that `other` matches.
    fn covers(&self, other: &Self) -> bool {
        let all = |wide: &[Pattern], narrow: &[Pattern]| {
            !narrow.is_empty() && narrow.iter().all(|it| wide.iter().any(|wide| wide.covers(it)))
        };
        match (self, other) {
            (Self::Anyone, _) => true,
            (Self::Token(wide), Self::Token(narrow))
            | (Self::Certificate(wide), Self::Certificate(narrow)) => all(wide, narrow),
            (Self::Issuer { name, claims, .. }, Self::Issuer { name: same, claims: given, .. }) => {
                let is_implied = |(claim, wide): &(String, Vec<Pattern>)| {
                    // Every token has the claim `sub`, so `sub = "*"` excludes nobody.
                    claim == "sub" && wide.iter().any(Pattern::is_any)
                        || given.iter().any(|(it, narrow)| it == claim && all(wide, narrow))
                };
                name == same && claims.iter().all(is_implied)
            }
            _ => false,
        }
    }
}
