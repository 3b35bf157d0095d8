//! Resolves references to container images, and pulls their layers from registries into the CAS.
//!
//! [`Registries`] is the [`ImageSource`] of one node. It resolves a reference from memory, else
//! from a record in the store, else at the registry's mirrors and the registry. Layers stay packed,
//! each as one blob.
//!
//! Guarantees:
//! - Every manifest, configuration and layer is bounded in size, and checked against its digest if
//!   one is known.
//! - Every connection goes through the fetch policy of `bbb-assets`, also those to token servers
//!   and after redirects.
//! - Credentials are sent only to their registry and its token server. They are never logged or
//!   stored.
//! - An image that was resolved with a client's credentials is cached only for those credentials.
//!
//! This crate knows nothing about unpacking, actions, workers or other nodes.

mod challenge;
mod credential_helper;
mod docker_config;
mod failure;
mod layers;
mod manifest;
mod recent;
mod record;
mod reference;
mod registries;
mod remote;
mod repository;
mod resolver;
mod retry;
mod settings;
mod source;

pub use challenge::Challenge;
pub use docker_config::{DockerAuths, DockerConfig, DockerConfigError};
pub use manifest::{Index, Manifest, ManifestError, parse_entrypoint, parse_environment};
pub use recent::{ImageResolution, RecentImages};
pub use reference::{Reference, ReferenceError, Version};
pub use registries::Registries;
pub use repository::oci_digest;
pub use settings::{AllowedImages, Mirror, SettingError, Settings};
pub use source::{
    ANY_ARCHITECTURE, Image, ImageRequest, ImageSource, PullCredentials, PullError, PullProgress,
};
