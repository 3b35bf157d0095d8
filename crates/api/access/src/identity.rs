//! [`Identity`]: a caller's verified name, with the permissions, scope and scheduling quota that
//! the policy file grants it in each instance. `whoami` prints it.

use std::{fmt, sync::Arc, time::Duration};

use bbb_rows::InstanceSet;

use crate::{rights::Rights, work_rule::WorkRule};

/// The name of a caller who has shown no credential.
pub(crate) const ANONYMOUS: &str = "anonymous";
/// The values of `KIND` in `KIND:NAME` that do not name an OIDC issuer.
pub(crate) const BUILT_IN_KINDS: [&str; 3] = ["token", "certificate", "header"];

/// Prefixes `token:` to a name without a kind. A pattern such as `git*` may be the start of a kind,
/// and stays unchanged.
pub(crate) fn qualified_name(name: &str) -> String {
    let may_begin_a_kind = name.strip_suffix('*').is_some_and(|start| !start.contains('/'));
    if name.contains(':') || name == ANONYMOUS || may_begin_a_kind {
        name.to_owned()
    } else {
        format!("token:{name}")
    }
}

/// Who a caller is, and what it may do. It is computed once for a credential, not for each request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Identity {
    /// `KIND:NAME`, where the kind is `token`, `certificate`, `header` or an issuer; or
    /// `anonymous`. Without a policy file, it is empty unless the caller has a token.
    pub(crate) name: Arc<str>,
    /// A grant for each rule that matches the credential. The first grant that covers an instance
    /// decides there.
    pub(crate) grants: Vec<Grant>,
    /// For `whoami`: the line numbers of rules that could concern this credential but grant it
    /// nothing, each with the reason.
    pub(crate) skipped: Vec<(usize, String)>,
}

/// What one rule gives one identity.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Grant {
    /// The line of the rule; `None` for a built-in rule.
    pub(crate) line: Option<usize>,
    /// Patterns of [`InstanceSet`].
    pub(crate) instances: Arc<[String]>,
    pub(crate) rights: Rights,
    pub(crate) scope: Option<Scope>,
    pub(crate) allowance: Allowance,
    /// Whether the rule names the credential, and is not for anyone.
    pub(crate) is_specific: bool,
    /// Set with the right `work`.
    pub(crate) work: Option<Arc<WorkRule>>,
}

/// An identity's scheduling quota: its fair-share weight, and its limits on slots and priority.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Allowance {
    /// While others wait, twice the weight gets twice the slots.
    pub weight: u32,
    /// The most actions that it runs at once; 0 for no limit.
    pub max_slots: u32,
    /// The most urgent REAPI priority (the lowest number) that it may use. More urgent requests are
    /// clamped to it.
    pub highest_priority: i32,
}

impl Allowance {
    /// The quota of a caller to whom no rule applies.
    pub(crate) const UNLIMITED: Self = Self { weight: 1, max_slots: 0, highest_priority: i32::MIN };
}

/// The part of an instance to which a caller's results and assets are confined.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Scope {
    /// Not empty.
    pub name: Arc<str>,
    /// Whether hermetic results are stored for all clients despite the scope. The client can
    /// influence those only through the action's digest.
    pub shares: bool,
    /// Whether its actions run only on external workers.
    pub is_external_only: bool,
    /// The pool that its actions require, whether they name it or not.
    pub pool: Option<Arc<str>>,
    /// How long its results and assets are used.
    pub lifetime: Duration,
    /// Why a CI job is confined to this scope although its branch is among the trusted ones.
    pub reason: Option<String>,
}

impl Identity {
    /// An identity that no rule decides on, with the same rights in all instances.
    pub(crate) fn fixed(name: &str, rights: Rights) -> Self {
        let instances = ["*".to_owned()].into();
        let grant = Grant {
            line: None,
            instances,
            rights,
            scope: None,
            allowance: Allowance::UNLIMITED,
            is_specific: true,
            work: None,
        };
        Self { name: name.into(), grants: vec![grant], skipped: Vec::new() }
    }

    /// The verified name, such as `token:ci` or `github:acme/app@ann`.
    pub fn name(&self) -> &Arc<str> {
        &self.name
    }

    /// Which actions it gets as a worker. Only the first rule that matches counts for that.
    pub fn work_rule(&self) -> Option<&Arc<WorkRule>> {
        self.grants.first().filter(|grant| grant.rights.allows_any(Rights::WORK))?.work.as_ref()
    }

    /// Whether a rule names this identity's credential.
    pub(crate) fn has_own_rule(&self) -> bool {
        self.grants.iter().any(|grant| grant.is_specific)
    }

    pub(crate) fn grant(&self, instance: &str) -> Option<&Grant> {
        let covers =
            |grant: &&Grant| grant.instances.iter().any(|it| InstanceSet::matches(it, instance));
        self.grants.iter().find(covers)
    }

    /// An upper bound of the rights in any instance.
    pub fn rights_anywhere(&self) -> Rights {
        self.grants.iter().fold(Rights::NONE, |all, grant| all.with(grant.rights))
    }

    /// The rights that it has in every instance.
    pub fn rights_everywhere(&self) -> Rights {
        // The list ends at a grant for all instances. Without one, some instance has no grant.
        if !self.grants.last().is_some_and(Grant::covers_all) {
            return Rights::NONE;
        }
        self.grants.iter().fold(Rights::ALL, |common, grant| common.intersection(grant.rights))
    }

    /// The instances in which it has `right`.
    pub fn instances_with(&self, right: Rights) -> InstanceSet {
        let patterns = self.grants.iter().flat_map(|grant| {
            grant
                .instances
                .iter()
                .map(move |pattern| (pattern.clone(), grant.rights.allows_any(right)))
        });
        InstanceSet(patterns.collect())
    }

    /// The scope of the first rule that grants `right`.
    pub fn scope_with(&self, right: Rights) -> Option<&Scope> {
        self.grants.iter().find(|grant| grant.rights.allows_any(right))?.scope.as_ref()
    }
}

impl Grant {
    pub(crate) fn covers_all(&self) -> bool {
        self.instances.iter().any(|pattern| pattern == "*")
    }
}

/// Explains, in lines, what the identity may do and by which rule.
impl fmt::Display for Identity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "You are {}.", self.name)?;
        for (index, grant) in self.grants.iter().enumerate() {
            match (grant.covers_all(), index) {
                (true, 0) => write!(f, "In all instances")?,
                (true, _) => write!(f, "In all other instances")?,
                (false, _) => write!(f, "In the instances {:?}", grant.instances)?,
            }
            match grant.line {
                Some(line) => writeln!(f, ", by the rule at line {line}: {}.", grant.rights)?,
                None => writeln!(f, ", by a built-in rule: {}.", grant.rights)?,
            }
            if grant.allowance.max_slots > 0 {
                writeln!(
                    f,
                    "  At most {} of your actions run at once.",
                    grant.allowance.max_slots
                )?;
            }
            if let Some(rule) = self.work_rule().filter(|_| index == 0) {
                writeln!(f, "  {rule}")?;
            }
            if let Some(Scope { name, shares, reason, is_external_only, pool, .. }) = &grant.scope {
                let shared = if *shares {
                    ", except those that a sandbox has made hermetically"
                } else {
                    ""
                };
                writeln!(f, "  Your results stay in the scope {name}{shared}.")?;
                if *is_external_only {
                    writeln!(f, "  Your actions run only on external workers.")?;
                }
                if let Some(pool) = pool {
                    writeln!(f, "  Your actions run only in the pool {pool}.")?;
                }
                if let Some(reason) = reason {
                    writeln!(f, "  You have a scope because {reason}.")?;
                }
            }
        }
        if self.grants.is_empty() {
            writeln!(f, "No rule of the policy matches, so you have no rights.")?;
        }
        for (line, why) in &self.skipped {
            writeln!(f, "The rule at line {line} grants nothing: {why}.")?;
        }
        Ok(())
    }
}
