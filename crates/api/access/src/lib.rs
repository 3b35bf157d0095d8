//! Who is calling, and what they may do. The gRPC services and the pages get stores only from this crate.
//!
//! There are two steps. The [`Authenticator`] turns a request's credentials into a [`Caller`], without knowing an
//! instance. Once the request has named one, the [`Gate`] asks the [`Policy`] for the caller's [`Role`] in that
//! instance, and returns its stores, the same stores behind a read-only layer, or a refusal.
//!
//! The crate knows no protocol beyond HTTP headers: its users word the refusals that name flags of a client.

mod authenticator;
mod caller;
mod gate;
mod header;
mod policy;
mod read_only;
mod rules;
mod token;

pub use authenticator::{Authenticator, SESSION_COOKIE, cookies};
pub use caller::{Caller, Credential, Interface, KnownHeader};
pub use gate::Gate;
pub use header::{RequiredHeader, RequiredHeaderError};
pub use policy::{Policy, Role};
pub use rules::AccessRules;
