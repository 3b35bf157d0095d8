//! Parses image indexes, manifests and configurations, in OCI's format and Docker's schema 2, and
//! rejects images that an action cannot run in. It does no I/O.

use std::collections::{BTreeSet, HashSet};

use bbb_digest::{Digest, Function};
use serde::{Deserialize, de::DeserializeOwned};

use crate::reference::parse_sha256;

/// The `Accept` header for manifests. Without it, registries answer 404 or convert to schema 1.
pub(crate) const MANIFEST_TYPES: &str = "application/vnd.oci.image.index.v1+json, \
    application/vnd.oci.image.manifest.v1+json, \
    application/vnd.docker.distribution.manifest.list.v2+json, \
    application/vnd.docker.distribution.manifest.v2+json";

/// The limit for an index, a manifest or a configuration. The distribution specification suggests
/// it for manifests.
pub(crate) const MAX_DOCUMENT_BYTES: u64 = 4 << 20;

/// The most layers of an image. Docker itself stops at about 125.
const MAX_LAYERS: usize = 512;

/// The limit for all of `Env`, which every action gets.
const MAX_ENVIRONMENT_BYTES: usize = 128 << 10;

/// How many platforms an error lists, and how much of a registry's text it quotes.
const MAX_LISTED_PLATFORMS: usize = 16;
const MAX_QUOTED_CHARS: usize = 120;

const CONFIG_TYPES: [&str; 2] =
    ["application/vnd.oci.image.config.v1+json", "application/vnd.docker.container.image.v1+json"];

const LAYER_TYPES: [&str; 6] = [
    "application/vnd.oci.image.layer.v1.tar",
    "application/vnd.oci.image.layer.v1.tar+gzip",
    "application/vnd.oci.image.layer.v1.tar+zstd",
    "application/vnd.docker.image.rootfs.diff.tar",
    "application/vnd.docker.image.rootfs.diff.tar.gzip",
    "application/vnd.docker.image.rootfs.diff.tar.zstd",
];

/// What a registry serves under `manifests/`.
#[derive(Debug)]
pub enum Manifest {
    /// A list of manifests for several platforms.
    Index(Index),
    /// An image for one platform.
    Image {
        /// The configuration.
        config: Digest,
        /// The packed layers, the lowest first.
        layers: Vec<Digest>,
    },
}

/// A list of manifests for several platforms.
#[derive(Debug)]
pub struct Index(Vec<Descriptor>);

/// Why a document does not describe a usable image.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ManifestError {
    /// The document is not what the specification describes.
    #[error("the image's {0} is malformed: {1}")]
    Malformed(&'static str, String),
    /// The manifest has Docker's first format.
    #[error("the image has a manifest of schema 1, which is obsolete; push it with a current tool")]
    Schema1,
    /// The manifest describes a Helm chart, a signature or the like, of this media type.
    #[error("this is not a container image but an artifact of the type {0}")]
    Artifact(String),
    /// A layer is not stored in the registry.
    #[error("the image has foreign layers, as Windows images do, which are not in its registry")]
    ForeignLayer,
    /// A layer has this media type, and is not a tar archive.
    #[error("the image has a layer of the type {0}; only tar, gzip and zstd are supported")]
    LayerType(String),
    /// The image is for other systems or architectures.
    #[error("the image is for {found}, but the worker needs linux/{wanted}")]
    Platform {
        /// The worker's architecture.
        wanted: String,
        /// The image's platforms.
        found: String,
    },
    /// A digest uses another function, or is malformed.
    #[error("the image names the digest {0}; only SHA-256 digests are supported")]
    Digest(String),
    /// A part of the image exceeds a fixed limit.
    #[error("the image has more than {0} {1}")]
    Limit(usize, &'static str),
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct ManifestJson {
    schema_version: u32,
    artifact_type: Option<String>,
    manifests: Option<Vec<Descriptor>>,
    config: Option<Descriptor>,
    layers: Option<Vec<Descriptor>>,
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
struct Descriptor {
    #[serde(default)]
    media_type: String,
    digest: String,
    size: u64,
    platform: Option<Platform>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct Platform {
    os: String,
    architecture: String,
    variant: Option<String>,
}

#[derive(Deserialize)]
struct ConfigJson {
    os: Option<String>,
    architecture: Option<String>,
    config: Option<ProcessJson>,
}

#[derive(Deserialize)]
struct ProcessJson {
    #[serde(rename = "Env")]
    env: Option<Vec<String>>,
    #[serde(rename = "Entrypoint", default)]
    entrypoint: serde_json::Value,
}

impl Manifest {
    /// Parses an index or a manifest. The fields decide which it is, because `mediaType` is
    /// optional.
    ///
    /// # Errors
    /// If it is malformed, or not that of an image whose layers can be unpacked.
    pub fn parse(body: &[u8]) -> Result<Self, ManifestError> {
        Self::parse_with(body, /* checks_types */ true)
    }

    /// Like [`Self::parse`], but accepts any media types, such as those of an attestation.
    ///
    /// # Errors
    /// If it is malformed, or exceeds a limit.
    pub fn parse_any(body: &[u8]) -> Result<Self, ManifestError> {
        Self::parse_with(body, /* checks_types */ false)
    }

    fn parse_with(body: &[u8], checks_types: bool) -> Result<Self, ManifestError> {
        let json: ManifestJson = from_json("manifest", body)?;
        let malformed = |why: &str| Err(ManifestError::Malformed("manifest", why.to_owned()));
        match json.schema_version {
            1 => return Err(ManifestError::Schema1),
            2 => {}
            version => return malformed(&format!("its schemaVersion is {version}")),
        }
        match (json.manifests, json.config, json.layers) {
            (Some(manifests), None, None) => Ok(Self::Index(Index(manifests))),
            (None, Some(config), layers) => {
                if checks_types && !CONFIG_TYPES.contains(&config.media_type.as_str()) {
                    let media_type = json.artifact_type.unwrap_or(config.media_type);
                    return Err(ManifestError::Artifact(quoted(&media_type)));
                }
                let layers = layers.unwrap_or_default();
                if layers.len() > MAX_LAYERS {
                    return Err(ManifestError::Limit(MAX_LAYERS, "layers"));
                }
                let layer = if checks_types { Descriptor::layer } else { Descriptor::digest };
                let layers = layers.iter().map(layer).collect::<Result<_, _>>()?;
                Ok(Self::Image { config: config.document("bytes of configuration")?, layers })
            }
            _ => malformed("it must have either manifests, or config and layers"),
        }
    }
}

impl Index {
    /// The SHA-256 hashes of the entries that are not marked as Linux on `architecture`.
    pub fn foreign_entries(&self, architecture: &str) -> impl Iterator<Item = [u8; 32]> {
        let is_own = |platform: &Platform| platform.is_linux_on(architecture);
        let foreign =
            self.0.iter().filter(move |entry| !entry.platform.as_ref().is_some_and(is_own));
        foreign.filter_map(|entry| parse_sha256(&entry.digest))
    }

    /// The manifest for Linux on `architecture`. Prefers the variant that all such processors run.
    ///
    /// # Errors
    /// If there is none. The error lists the platforms that there are.
    pub fn choose(&self, architecture: &str) -> Result<Digest, ManifestError> {
        let rank = |entry: &Descriptor| match &entry.platform {
            Some(platform) if !platform.is_linux_on(architecture) => None,
            Some(Platform { variant, .. }) => match variant.as_deref() {
                // The baselines of amd64 (`v1`) and arm64 (`v8`). The lowest rank wins.
                None | Some("" | "v1" | "v8") => Some(0),
                Some(_) => Some(1),
            },
            // The platform is checked later, in the entry's configuration or nested index.
            None => Some(2),
        };
        let ranked = self.0.iter().filter_map(|entry| Some((rank(entry)?, entry)));
        match ranked.min_by_key(|(rank, _)| *rank) {
            Some((_, entry)) => entry.document("bytes in a manifest"),
            None => Err(wrong_platform(architecture, self.0.iter().flat_map(|it| &it.platform))),
        }
    }
}

/// Returns the `Env` of an image's configuration. Of equal names the last counts.
///
/// # Errors
/// If the configuration is malformed, or names another platform than Linux on `architecture`.
pub fn parse_environment(
    body: &[u8],
    architecture: &str,
) -> Result<Vec<(String, String)>, ManifestError> {
    let json: ConfigJson = from_json("configuration", body)?;
    // Docker also runs an image that names no platform.
    let or = |field: Option<String>, default: &str| {
        field.filter(|text| !text.is_empty()).unwrap_or_else(|| default.to_owned())
    };
    let os = or(json.os, "linux");
    let platform =
        Platform { os, architecture: or(json.architecture, architecture), variant: None };
    if !platform.is_linux_on(architecture) {
        return Err(wrong_platform(architecture, [&platform]));
    }
    let entries = json.config.and_then(|process| process.env).unwrap_or_default();
    if entries.iter().map(|entry| entry.len() + 1).sum::<usize>() > MAX_ENVIRONMENT_BYTES {
        return Err(ManifestError::Limit(MAX_ENVIRONMENT_BYTES, "bytes in Env"));
    }
    if entries.iter().any(|entry| entry.contains('\0')) {
        return Err(ManifestError::Malformed("configuration", "Env has a NUL byte".to_owned()));
    }
    let mut seen = HashSet::new();
    let pairs = entries.iter().rev().filter_map(|entry| entry.split_once('='));
    let pairs = pairs.filter(|(name, _)| !name.is_empty() && seen.insert(*name));
    let mut pairs: Vec<_> = pairs.map(|(name, value)| (name.into(), value.into())).collect();
    pairs.reverse();
    Ok(pairs)
}

/// Returns the `Entrypoint` of an image's configuration. `None` if it is malformed or too long,
/// which matters only to actions that ask for it.
pub fn parse_entrypoint(body: &[u8]) -> Option<Vec<String>> {
    let json: ConfigJson = from_json("configuration", body).ok()?;
    let arguments = match json.config.map(|process| process.entrypoint).unwrap_or_default() {
        serde_json::Value::Null => Vec::new(),
        serde_json::Value::String(program) => vec![program],
        list => serde_json::from_value(list).ok()?,
    };
    let bytes: usize = arguments.iter().map(|argument| argument.len() + 1).sum();
    // Docker takes one empty string for no entry point.
    (bytes <= MAX_ENVIRONMENT_BYTES).then(|| if arguments == [""] { Vec::new() } else { arguments })
}

impl Descriptor {
    fn digest(&self) -> Result<Digest, ManifestError> {
        let hash = parse_sha256(&self.digest);
        let hash = hash.ok_or_else(|| ManifestError::Digest(quoted(&self.digest)))?;
        Digest::from_raw(Function::Sha256, &hash, self.size)
            .map_err(|error| ManifestError::Malformed("manifest", error.to_string()))
    }

    /// The digest of a manifest or configuration, if it is small enough to read into memory. `unit`
    /// names the limit in the error.
    fn document(&self, unit: &'static str) -> Result<Digest, ManifestError> {
        if self.size > MAX_DOCUMENT_BYTES {
            return Err(ManifestError::Limit(MAX_DOCUMENT_BYTES as usize, unit));
        }
        self.digest()
    }

    fn layer(&self) -> Result<Digest, ManifestError> {
        let media_type = self.media_type.as_str();
        if LAYER_TYPES.contains(&media_type) {
            self.digest()
        } else if media_type.contains(".foreign.") || media_type.contains(".nondistributable.") {
            Err(ManifestError::ForeignLayer)
        } else {
            Err(ManifestError::LayerType(quoted(media_type)))
        }
    }
}

impl Platform {
    fn is_linux_on(&self, architecture: &str) -> bool {
        let own = match self.architecture.as_str() {
            "x86_64" | "x86-64" => "amd64",
            "aarch64" => "arm64",
            own => own,
        };
        self.os == "linux" && own == architecture
    }
}

fn wrong_platform<'a>(
    wanted: &str,
    platforms: impl IntoIterator<Item = &'a Platform>,
) -> ManifestError {
    // BuildKit lists its attestations under the platform unknown/unknown.
    let platforms = platforms.into_iter().filter(|platform| platform.os != "unknown");
    let names: BTreeSet<_> =
        platforms.map(|it| quoted(&format!("{}/{}", it.os, it.architecture))).collect();
    let names: Vec<_> = names.into_iter().take(MAX_LISTED_PLATFORMS).collect();
    let found = if names.is_empty() { "no platform".to_owned() } else { names.join(", ") };
    ManifestError::Platform { wanted: wanted.to_owned(), found }
}

fn from_json<T: DeserializeOwned>(what: &'static str, body: &[u8]) -> Result<T, ManifestError> {
    serde_json::from_slice(body)
        .map_err(|error| ManifestError::Malformed(what, quoted(&error.to_string())))
}

/// Shortens a text from a registry, and replaces its control characters.
fn quoted(text: &str) -> String {
    let printable = |c: char| if c.is_control() { char::REPLACEMENT_CHARACTER } else { c };
    text.chars().take(MAX_QUOTED_CHARS).map(printable).collect()
}

#[cfg(test)]
mod tests;
