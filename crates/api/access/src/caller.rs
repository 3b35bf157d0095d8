//! [`Caller`]: the result of authenticating a request. A `Policy` maps it to permissions.

use std::{net::IpAddr, sync::Arc};

use bbb_digest::InstanceName;

use crate::{
    entries::TokenHash,
    identity::{Allowance, Identity, Scope},
    ticket::Ticket,
};

/// The sender of a request. Only the [`Authenticator`](crate::Authenticator) makes a client with a
/// credential.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Caller {
    pub(crate) interface: Interface,
    pub(crate) credential: Credential,
    /// Whether it has its rights by being on the node's own machine.
    pub(crate) is_own_machine: bool,
    /// `None` for a node, a share link, and a credential that is not valid.
    pub(crate) identity: Option<Arc<Identity>>,
    pub(crate) address: Option<IpAddr>,
    pub(crate) ticket: Option<Arc<Ticket>>,
}

/// Where a request arrived.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Interface {
    /// The gRPC services and the routes for operators.
    Api,
    /// The web UI, which also accepts the tokens that browsers can send.
    WebUi,
}

/// The valid credential that a request carried.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Credential {
    /// No credential, or a wrong or expired one.
    None,
    /// One of the configured headers.
    Header(KnownHeader),
    /// The cookie of a browser whose user signed in with the value of this header.
    Session(KnownHeader),
    /// A token of the cluster or of an issuer.
    Token,
    /// The cookie of a browser whose user signed in with this token, or got this session from an
    /// issuer.
    TokenSession(TokenHash),
    /// A client certificate alone, on a node with a policy file.
    Certificate,
    /// The token of a share link. The web UI shows this caller only the one build that the link
    /// names.
    ShareLink,
    /// The certificate of another node of the cluster.
    Node,
}

/// Which of the configured headers a caller knows.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum KnownHeader {
    /// The one at this index of [`AccessRules::writers`](crate::AccessRules::writers).
    Writer(usize),
    /// The one at this index of [`AccessRules::readers`](crate::AccessRules::readers).
    Reader(usize),
}

impl Caller {
    /// A client of the API that has proved nothing.
    pub const ANONYMOUS: Self = Self::new(Interface::Api, Credential::None);

    /// Another node. Only for requests of a connection that has passed the cluster's mTLS
    /// handshake.
    pub const NODE: Self = Self::new(Interface::Api, Credential::Node);

    pub(crate) const fn new(interface: Interface, credential: Credential) -> Self {
        Self {
            interface,
            credential,
            is_own_machine: false,
            identity: None,
            address: None,
            ticket: None,
        }
    }

    /// The same caller, with the address that the audit table records.
    #[must_use]
    pub fn with_address(self, address: Option<IpAddr>) -> Self {
        Self { address, ..self }
    }

    /// Where the request arrived.
    pub fn interface(&self) -> Interface {
        self.interface
    }

    /// The kind of credential that the request carried.
    pub fn credential(&self) -> Credential {
        self.credential
    }

    /// Whether it has its rights by being on the node's own machine.
    pub fn is_own_machine(&self) -> bool {
        self.is_own_machine
    }

    /// The verified identity.
    pub fn identity(&self) -> Option<&Identity> {
        self.identity.as_deref()
    }

    /// Whether it is an external worker that has shown the valid ticket of a lease.
    pub fn has_ticket(&self) -> bool {
        self.ticket.is_some()
    }

    /// The name of its identity, which may be empty.
    pub fn name(&self) -> &str {
        self.identity().map_or("", |identity| identity.name())
    }

    /// Its scope in `instance`, if its credential sets one.
    pub fn scope(&self, instance: &InstanceName) -> Option<&Scope> {
        self.identity()?.grant(instance.as_str())?.scope.as_ref()
    }

    /// The caller's scheduling quota in `instance`.
    pub fn allowance(&self, instance: &InstanceName) -> Allowance {
        let grant = self.identity().and_then(|identity| identity.grant(instance.as_str()));
        grant.map_or(Allowance::UNLIMITED, |grant| grant.allowance)
    }

    /// The name of the caller's scope in `instance`; empty for none.
    pub fn scope_name(&self, instance: &InstanceName) -> &str {
        self.scope(instance).map_or("", |scope| &scope.name)
    }
}
