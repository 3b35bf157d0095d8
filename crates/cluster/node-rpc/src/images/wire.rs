//! Converts container image pulls and resolved images between the types of `bbb-registry` and the
//! `images.proto` messages that nodes exchange.

use std::fmt;

use bbb_registry::{Image, ImageRequest, PullCredentials};
use tonic::Status;

use crate::{
    proto::{ImagePull, RegistryLogin, ResolvedImage},
    wire::{digest, read_digest},
};

/// Encodes a request for an image, with the client's registry credentials.
pub(super) fn pull(pull: &ImageRequest) -> ImagePull {
    let ImageRequest { instance, reference, architecture, credentials: login } = pull.clone();
    let login =
        login.map(|PullCredentials { username, password }| RegistryLogin { username, password });
    ImagePull { instance_name: instance.to_string(), reference, architecture, login }
}

pub(super) fn read_pull(message: Option<ImagePull>) -> Result<ImageRequest, Status> {
    let ImagePull { instance_name, reference, architecture, login } =
        message.ok_or_else(|| invalid("pull"))?;
    let instance = instance_name.parse().map_err(|_| invalid("instance_name"))?;
    let login =
        login.map(|RegistryLogin { username, password }| PullCredentials { username, password });
    Ok(ImageRequest { instance, reference, architecture, credentials: login })
}

/// Encodes an image.
pub fn image(image: &Image) -> ResolvedImage {
    ResolvedImage {
        manifest: Some(digest(image.manifest)),
        pinned: image.digest_reference.clone(),
        layers: image.layers.iter().copied().map(digest).collect(),
        environment: image.environment.iter().map(|(k, v)| format!("{k}={v}")).collect(),
        unconfirmed: image.unconfirmed.clone(),
        entrypoint: image.entrypoint.clone().unwrap_or_default(),
        // A repeated field cannot tell an unknown entrypoint from an empty one.
        knows_entrypoint: image.entrypoint.is_some(),
        documents: image.documents.clone(),
    }
}

/// Decodes an image.
///
/// # Errors
/// If it is absent or malformed.
pub fn read_image(message: Option<ResolvedImage>) -> Result<Image, Status> {
    let read = |image: ResolvedImage| {
        let variable = |text: &String| text.split_once('=').map(|(k, v)| (k.into(), v.into()));
        Some(Image {
            manifest: read_digest(&image.manifest?)?,
            digest_reference: image.pinned,
            layers: image.layers.iter().map(read_digest).collect::<Option<_>>()?,
            environment: image.environment.iter().map(variable).collect::<Option<_>>()?,
            entrypoint: image.knows_entrypoint.then_some(image.entrypoint),
            documents: image.documents,
            unconfirmed: image.unconfirmed,
        })
    };
    message.and_then(read).ok_or_else(|| invalid("image"))
}

fn invalid(field: &str) -> Status {
    Status::invalid_argument(format!("{field} is missing or invalid"))
}

/// Leaves out the credentials.
impl fmt::Debug for RegistryLogin {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("RegistryLogin")
    }
}
