//! OpenID Connect: [`Issuer`] verifies the tokens of one issuer with its published keys, and signs
//! people in by the authorization code flow.
//!
//! `bbb-access` maps claims to permissions. This crate contacts only the issuers that its user
//! names, and the addresses in their discovery documents.

mod claims;
mod error;
mod fetch;
mod issuer;
mod sign_in;
mod signature;
#[cfg(test)]
mod tests;

pub use claims::{ClaimError, Claims, claim};
pub use error::Error;
pub use fetch::secure_url;
pub use issuer::{Issuer, LEEWAY_SECONDS, is_issuer, unverified_claims};
pub use sign_in::{ClientRegistration, OAuthErrorResponse, RESERVED_PARAMETERS, SignInAttempt};
