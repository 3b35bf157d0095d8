//! The result of authentication: what the sender of a request has proved. It holds no rights; a `Policy` grants those.

use std::sync::Arc;

/// The sender of a request. Only the [`Authenticator`](crate::Authenticator) makes a client with a credential.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Caller {
    pub(crate) interface: Interface,
    pub(crate) credential: Credential,
    pub(crate) certificate_name: Option<Arc<str>>,
}

/// Where a request arrived.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Interface {
    /// The gRPC services and the routes for operators.
    Api,
    /// The pages, which also accept the tokens that browsers can send.
    Pages,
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
    /// The token of a share link, which opens one build. The pages show nothing but that build's data for it.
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
    pub const ANONYMOUS: Self =
        Self { interface: Interface::Api, credential: Credential::None, certificate_name: None };

    /// Another node. Only for requests of a connection that has passed the cluster's mutual TLS handshake.
    pub const NODE: Self =
        Self { interface: Interface::Api, credential: Credential::Node, certificate_name: None };

    /// Where the request arrived.
    pub fn interface(&self) -> Interface {
        self.interface
    }

    /// What the request carried, apart from a client certificate.
    pub fn credential(&self) -> Credential {
        self.credential
    }

    /// The common name of the verified certificate of an API client.
    pub fn certificate_name(&self) -> Option<&str> {
        self.certificate_name.as_deref()
    }
}
