//! Authentication and authorization. The gRPC services and the web UI get stores only from this
//! crate.
//!
//! There are two steps. The [`Authenticator`] turns a request's credentials into a [`Caller`],
//! without knowing an instance. Once the request has named one, the [`Gate`] asks the [`Policy`]
//! for the caller's [`Rights`] in that instance, and returns its stores, the same stores behind
//! layers that restrict them, or a refusal.
//!
//! [`Identities`] gives each caller an [`Identity`] by the rules of the [`PolicyFile`], which come
//! from `--policy` and from the other [`AccessRules`]. An external worker reads inputs with
//! a [`Ticket`], which is valid for one lease. [`OutageGuard`] is the circuit breaker for outages
//! of the bucket.
//!
//! The crate knows no protocol beyond HTTP headers. Error messages that name a client's flags are
//! left to its users.

mod access_store;
mod audit;
mod authenticator;
mod caller;
mod entries;
mod gate;
mod header;
mod identities;
mod identity;
mod leased;
mod outage;
mod own_machine;
mod policy;
mod policy_file;
mod read_only;
mod removals;
mod rights;
mod rules;
mod sign_outs;
mod signed_token;
#[cfg(test)]
mod tests;
mod ticket;
mod ticket_header;
mod token_headers;
mod work_rule;
mod writers;

pub use audit::Audit;
pub use authenticator::{Authenticator, LOCAL_RUNNER_TOKEN, SESSION_COOKIE, cookies};
pub use bbb_oidc::Error;
pub use caller::{Caller, Credential, Interface, KnownHeader};
pub use entries::{DistrustedWriter, TokenHash, TokenKind, WriterKind, new_token};
pub use gate::Gate;
pub use header::{RequiredHeader, RequiredHeaderError};
pub use identities::{Identities, seals::SealedKind, tokens::ListedToken};
pub use identity::{Allowance, Identity, Scope};
pub use outage::{BucketState, Operation, Outage, OutageGuard};
pub use own_machine::{INVITE_COMMAND, may_be_rebound};
pub use policy::Policy;
pub use policy_file::{
    PolicyFile, built_in::DEFAULT_RULES, change::TokenChange, parse::PolicyError,
    warnings::PolicyWarning,
};
pub use removals::Removals;
pub use rights::Rights;
pub use rules::{AccessRules, PolicySource};
pub use ticket::{BlobKey, Ticket};
pub use token_headers::TOKEN_HEADER;
pub use work_rule::WorkRule;
pub use writers::DistrustedWriters;
