//! Roles, and the trait by which the `Gate` learns a caller's role in an instance.

use std::fmt;

use bbb_digest::InstanceName;

use crate::caller::{Caller, Credential};

/// What a caller may do. Each role includes the ones before it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Role {
    /// Ask for health and reflection. Load balancers have no credentials.
    Anyone,
    /// Read the cache, and whatever else cannot change what another client gets from it.
    Reader,
    /// Everything.
    Writer,
}

/// Grants roles to callers. It is asked for every request, so it answers from memory.
pub trait Policy: Send + Sync + fmt::Debug + 'static {
    /// The role of `caller` in `instance`.
    fn role(&self, caller: &Caller, instance: &InstanceName) -> Role;

    /// An upper bound of [`Policy::role`] over all instances. It decides requests that name no instance, and lets a
    /// server refuse the others before it reads their body.
    fn highest_role(&self, caller: &Caller) -> Role;

    /// Whether every client of the API may write to every instance, so that authenticating one is needless.
    fn is_open(&self) -> bool {
        false
    }
}

/// The policy of the stores that serve other nodes.
#[derive(Debug)]
pub(crate) struct NodesOnly;

impl Policy for NodesOnly {
    fn role(&self, caller: &Caller, _: &InstanceName) -> Role {
        self.highest_role(caller)
    }

    fn highest_role(&self, caller: &Caller) -> Role {
        if caller.credential() == Credential::Node { Role::Writer } else { Role::Anyone }
    }
}
