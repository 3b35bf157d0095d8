//! The trait [`Policy`], which maps a caller to permissions for the `Gate`, and its implementations
//! for peers and for clients.

use std::fmt;

use bbb_digest::InstanceName;

use crate::{
    caller::{Caller, Credential, Interface},
    identity::Identity,
    rights::Rights,
};

/// Grants rights to callers. It is asked for every request, so it answers from memory.
pub trait Policy: Send + Sync + fmt::Debug + 'static {
    /// The rights of `caller` in `instance`.
    fn rights(&self, caller: &Caller, instance: &InstanceName) -> Rights;

    /// An upper bound of [`Policy::rights`] over all instances. It lets a server refuse a request
    /// before it reads the body that names the instance.
    fn rights_anywhere(&self, caller: &Caller) -> Rights;

    /// The rights that `caller` has in every instance. They decide requests about the whole
    /// cluster.
    fn rights_everywhere(&self, caller: &Caller) -> Rights;
}

/// The policy of the stores that serve other nodes.
#[derive(Debug)]
pub(crate) struct NodesOnly;

impl Policy for NodesOnly {
    fn rights(&self, caller: &Caller, _: &InstanceName) -> Rights {
        self.rights_everywhere(caller)
    }

    fn rights_anywhere(&self, caller: &Caller) -> Rights {
        self.rights_everywhere(caller)
    }

    fn rights_everywhere(&self, caller: &Caller) -> Rights {
        if caller.credential() == Credential::Node { Rights::ALL } else { Rights::NONE }
    }
}

/// The policy for clients: a caller has what the rules have granted its identity.
#[derive(Debug)]
pub(crate) struct ByIdentity;

impl ByIdentity {
    fn of(caller: &Caller, granted: impl FnOnce(&Identity) -> Rights) -> Rights {
        if caller.credential() == Credential::ShareLink {
            return Rights::READ;
        }
        let rights = caller.identity().map_or(Rights::NONE, granted);
        match caller.interface() {
            Interface::Api => rights,
            // The web UI shows blobs, and writes none.
            Interface::WebUi if rights.allows_any(Rights::PAGES) => {
                rights.intersection(Rights::PAGES.with(Rights::ADMIN)).with(Rights::READ)
            }
            Interface::WebUi => rights.intersection(Rights::ADMIN),
        }
    }
}

impl Policy for ByIdentity {
    fn rights(&self, caller: &Caller, instance: &InstanceName) -> Rights {
        Self::of(caller, |it| {
            it.grant(instance.as_str()).map_or(Rights::NONE, |grant| grant.rights)
        })
    }

    fn rights_anywhere(&self, caller: &Caller) -> Rights {
        Self::of(caller, Identity::rights_anywhere)
    }

    fn rights_everywhere(&self, caller: &Caller) -> Rights {
        Self::of(caller, Identity::rights_everywhere)
    }
}
