//! Validates the flags for container images: the default image, the allowlist, registry credentials
//! and mirrors.

use std::path::PathBuf;

use bbb_platform::names::IMAGE_SCHEME;
use bbb_registry::{AllowedImages, DockerConfig, Mirror, Reference, Version};

use super::{error::FlagError, raw::Flags, values::parsed};

/// Which images actions run in, and where those come from.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ImageFlags {
    /// The image of actions that name none, with its scheme.
    pub default: Option<String>,
    /// The only images that may be used; all if it is empty.
    pub allowed: Vec<AllowedImages>,
    /// Whether tags are refused.
    pub require_digests: bool,
    /// Docker's `config.json`, with registry credentials.
    pub config: Option<PathBuf>,
    /// The mirrors, which are tried before their registries.
    pub mirrors: Vec<Mirror>,
}

impl ImageFlags {
    pub(super) fn parse(flags: &Flags) -> Result<Self, FlagError> {
        let given = |text: &Option<String>| {
            text.as_deref().map(str::trim).filter(|text| !text.is_empty()).map(str::to_owned)
        };
        let with_scheme = |text: String| {
            if text.contains("://") { text } else { format!("{IMAGE_SCHEME}{text}") }
        };
        let this = Self {
            default: given(&flags.default_image).map(with_scheme),
            allowed: flags.allowed_images.clone(),
            require_digests: flags.require_image_digests,
            config: given(&flags.registry_config).map(PathBuf::from),
            mirrors: flags.registry_mirror.clone(),
        };
        this.check_default()?;
        this.registry_settings()?;
        Ok(this)
    }

    /// Reads `--registry_config`.
    pub fn registry_settings(&self) -> Result<bbb_registry::Settings, FlagError> {
        let load = |path: &PathBuf| {
            let refusal = |error| {
                FlagError::value(
                    "registry_config",
                    &path.to_string_lossy(),
                    bbb_sync::with_causes(&error),
                )
            };
            DockerConfig::load(path).map_err(refusal)
        };
        Ok(bbb_registry::Settings {
            config: self.config.as_ref().map(load).transpose()?,
            mirrors: self.mirrors.clone(),
            allowed: self.allowed.clone(),
            require_digests: self.require_digests,
            ..bbb_registry::Settings::default()
        })
    }

    /// Refuses a default image that would fail every action.
    fn check_default(&self) -> Result<(), FlagError> {
        let Some(text) = &self.default else { return Ok(()) };
        let reference: Reference = parsed(text).map_err(|refusal| {
            FlagError::value("default_image", bbb_platform::redacted("", text), refusal.advice)
        })?;
        let refuse = |advice| Err(FlagError::value("default_image", text, advice));
        if !self.allowed.is_empty()
            && !self.allowed.iter().any(|images| images.contains(&reference))
        {
            return refuse("is not among --allowed_images");
        }
        if self.require_digests && matches!(reference.version(), Version::Tag(_)) {
            return refuse("--require_image_digests needs a digest: use NAME@sha256:HEX");
        }
        Ok(())
    }
}
