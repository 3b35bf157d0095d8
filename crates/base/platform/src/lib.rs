//! What each platform property of an action means.
//!
//! Clients send properties that were defined for many different servers. One table (`table.rs`,
//! documented in `docs/reference/properties.md`) says how each is handled, and four sets of pure
//! functions read it:
//!
//! - [`ActionOptions`]: how the action runs. Admission and the worker parse the same properties
//!   into the same value.
//! - [`routing`], [`satisfies`] and [`advice`]: which workers may run the action. The scheduler
//!   uses them.
//! - [`Override`]: whether a property may be set in a request header instead of the action.
//! - [`redacted`]: the form in which a value may be printed.
//!
//! [`decimal`] has the sizes and durations of the whole program, and [`is_masked_name`] its rule
//! for the names of secrets.
//!
//! The crate knows nothing of protocol messages, workers or sandboxes.

mod bazel_hints;
pub mod counted;
pub mod decimal;
mod docker;
mod external;
mod internal;
mod masked;
mod matching;
pub mod names;
mod network;
mod offer;
mod options;
mod overrides;
mod redact;
pub mod run;
mod secrets;
mod table;
#[cfg(test)]
mod tests;

pub use docker::CONTAINERS;
pub use external::{EXTERNAL, refusal_reason};
pub use internal::{ADMITTED_BY, DEDICATED, UNIQUE_EXEC_ROOT, WRONG_DEFAULT_IMAGE, is_internal};
pub use masked::is_masked_name;
pub use matching::{
    Routing, advice, ignored, is_provided, is_satisfied, offered_or_obeyed, original_property,
    requirement, routing, satisfies,
};
pub use network::forbids_network;
pub use offer::{implied_offers, offered_capacity, parse_pool};
pub use options::{ActionOptions, InvalidProperty, Resources, Sharing};
pub use overrides::{Override, overridden};
pub use redact::redacted;
pub use secrets::{TAKES_SECRETS, is_secret_name};
