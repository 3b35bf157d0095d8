//! [`WorkRule`]: which actions the policy file gives to an external worker.

use std::{fmt, sync::Arc};

use bbb_rows::InstanceSet;

/// The name of the pool of actions that name none.
const DEFAULT_POOL: &str = "default";

/// The part of a rule with the right `work` that is about workers.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WorkRule {
    /// Queued actions carry the ids of the rules that admit them. The id depends only on the
    /// credentials that the rule selects, so it stays valid across other edits of the file.
    pub(crate) id: String,
    /// Patterns of [`InstanceSet`].
    pub(crate) instances: Arc<[String]>,
    /// Scope patterns, in the same syntax. The empty one stands for clients without a scope.
    pub(crate) scopes: Vec<String>,
    /// The worker pools that its workers may join. `None` lets a worker choose.
    pub(crate) pools: Option<Vec<String>>,
    /// Whether a worker is trusted when it reports a hermetic execution, so that the result may be
    /// shared beyond its scope.
    pub shares: bool,
    /// Whether its workers get actions with secrets.
    pub gets_secrets: bool,
}

impl WorkRule {
    /// Whether its workers may get an action of `instance` and `scope`, which is empty for none.
    pub fn admits(&self, instance: &str, scope: &str) -> bool {
        let any =
            |patterns: &[String], name| patterns.iter().any(|it| InstanceSet::matches(it, name));
        any(&self.instances, instance) && any(&self.scopes, scope)
    }

    /// Whether its workers may get an action that names no pool.
    pub fn admits_default_pool(&self) -> bool {
        self.pools.as_ref().is_none_or(|pools| pools.iter().any(|pool| is_default(pool)))
    }

    /// The value of [`bbb_platform::ADMITTED_BY`] for this rule. `None` if it admits every action.
    pub fn restriction(&self) -> Option<&str> {
        let has_all = |patterns: &[String]| patterns.iter().any(|it| it == "*");
        let is_open =
            has_all(&self.instances) && has_all(&self.scopes) && self.admits_default_pool();
        (!is_open).then_some(&self.id)
    }

    /// The named pools that a worker joins: the `requested` ones, or all of the rule's if it
    /// requests none.
    ///
    /// # Errors
    /// A pool that the rule does not name.
    pub fn pools<'a>(&'a self, requested: Vec<&'a str>) -> Result<Vec<&'a str>, &'a str> {
        let Some(pools) = &self.pools else { return Ok(requested) };
        match requested.iter().find(|pool| !pools.iter().any(|it| it == **pool)) {
            Some(pool) => Err(pool),
            None if requested.is_empty() => {
                Ok(pools.iter().map(String::as_str).filter(|it| !is_default(it)).collect())
            }
            None => Ok(requested),
        }
    }
}

pub(crate) fn is_default(pool: &str) -> bool {
    pool.eq_ignore_ascii_case(DEFAULT_POOL)
}

/// One sentence for `whoami`.
impl fmt::Display for WorkRule {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "As a worker you get the actions of the scopes {:?}", self.scopes)?;
        match &self.pools {
            Some(pools) => write!(f, ", in the pools {pools:?}."),
            None => write!(f, ", in any pool."),
        }
    }
}
