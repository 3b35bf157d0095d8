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
        let admitting = policy.work_rules().filter(|rule| {
            rule.admits(instance.as_str(), scope.map_or("", |scope| &scope.name))
                && (names_pool || pool.is_some() || rule.admits_default_pool())
        });
        let is_external_only = scope.is_some_and(|scope| scope.is_external_only);
        let rules = admitting.filter_map(|rule| Some((ADMITTED_BY, rule.restriction()?)));
        rules
            .chain(is_external_only.then_some(EXTERNAL))
            .chain(pool.map(|pool| (POOL, pool)))
            .map(|(name, value)| (name, value.to_owned()))
            .collect()
    }
}
