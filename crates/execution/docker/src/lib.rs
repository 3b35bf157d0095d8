//! Gives an action a Docker daemon of its own (ADR 110).
//!
//! [`WithDocker`] wraps a worker's stager and runner. An action that asks for Docker runs in a
//! second sandbox, in which it can run containers. There, `daemon` starts the `dockerd` of the
//! action's image before the command.
//!
//! The daemon reaches registries through `proxy`, which poses as each of them with a certificate
//! from `ca`. `registry_api` answers its requests from the cluster's images, which `pulls` resolves
//! for the action. The crate knows neither namespaces nor how registries are asked.

mod ca;
mod daemon;
mod proxy;
mod pulls;
mod registry_api;
mod route;
mod stages;

pub use route::Route;
pub use stages::{Docker, WithDocker};
