//! Turns the policy's rules about workers into platform properties, which the scheduler matches.

use bbb_digest::InstanceName;
use bbb_platform::{ADMITTED_BY, EXTERNAL, names::POOL};

use super::Identities;
use crate::identity::Scope;

impl Identities {
    /// The properties that keep an action of `scope` on the workers that the policy allows for it.
    /// `names_pool` says whether the action sets the property `Pool` itself.
    pub fn routing_properties(
        &self,
        scope: Option<&Scope>,
        instance: &InstanceName,
        names_pool: bool,
    ) -> Vec<(&'static str, String)> {
        let policy = self.policy();
        let pool = scope.and_then(|scope| scope.pool.as_deref());
        // The rules whose external workers may run this action. If the action has a pool, the
        // scheduler matches that; otherwise the rule must allow the default pool.
        let admitting_rules = policy.work_rules().filter(|rule| {
            rule.admits(instance.as_str(), scope.map_or("", |scope| &scope.name))
                && (names_pool || pool.is_some() || rule.admits_default_pool())
        });
        let is_external_only = scope.is_some_and(|scope| scope.is_external_only);
        // The worker of a restrictive rule gets only the actions that carry the rule's id in
        // `ADMITTED_BY`. A rule that admits every action needs no id.
        let rule_ids = admitting_rules.filter_map(|rule| Some((ADMITTED_BY, rule.restriction()?)));
        rule_ids
            .chain(is_external_only.then_some(EXTERNAL))
            .chain(pool.map(|pool| (POOL, pool)))
            .map(|(name, value)| (name, value.to_owned()))
            .collect()
    }
}
