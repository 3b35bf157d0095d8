//! Tests of a node with a policy file, from a request's headers to the stores that it gets.

mod administration;
mod built_in;
mod clients;
pub(crate) mod issuer;
mod people;
pub(crate) mod rig;
mod sign_outs;
mod workers;
