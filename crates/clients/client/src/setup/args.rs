//! The flags that `setup bazel --image` and `setup buck2` share.

use std::collections::BTreeMap;

use bbb_platform::names::{IMAGE, REGISTRY_PASSWORD, REGISTRY_USERNAME};

use super::files::DEFAULT_CONFIG;

/// The flags of `setup` that configure a project for remote execution.
#[derive(Clone, Debug, PartialEq, Eq, clap::Args)]
pub(super) struct RemoteArgs {
    /// For bazel or buck2: pin this container image, and print a platform for it; for bazel also a
    /// C++ toolchain and --config=remote
    #[arg(long, value_name = "IMAGE")]
    pub(super) image: Option<String>,
    /// Write them into the workspace, and keep its other lines
    #[arg(long)]
    pub(super) write: bool,
    /// The image's C compiler, like clang or /opt/gcc/bin/gcc, or none for a platform without a C++
    /// toolchain [default: each build's CC, or else the image's CC, gcc or clang]
    #[arg(long, value_name = "PROGRAM", requires = "image")]
    pub(super) compiler: Option<String>,
    /// A further property of the platform, like Pool=large or Arch=arm64; repeatable
    #[arg(long, value_name = "NAME=VALUE", value_parser = parse_property)]
    platform: Vec<(String, String)>,
    /// The name for Bazel's --config. Configs with other names stay as they are
    #[arg(long = "config_name", value_name = "NAME", requires = "image", default_value = DEFAULT_CONFIG, value_parser = parse_config_name)]
    pub(super) config_name: String,
    /// The package for the platform and the toolchain, from the workspace's root [default: the
    /// config's name]
    #[arg(long, value_name = "FOLDER", value_parser = parse_package)]
    package: Option<String>,
}

impl RemoteArgs {
    /// Whether the command line has any of these flags.
    pub(super) const fn is_given(&self) -> bool {
        self.image.is_some() || self.write || self.package.is_some() || !self.platform.is_empty()
    }

    pub(super) fn package(&self) -> &str {
        self.package.as_ref().unwrap_or(&self.config_name)
    }

    pub(super) fn properties(&self) -> BTreeMap<&str, &str> {
        self.platform.iter().map(|(name, value)| (&**name, &**value)).collect()
    }
}

fn parse_property(text: &str) -> Result<(String, String), &'static str> {
    let (name, value) =
        text.split_once('=').filter(|(name, _)| !name.trim().is_empty()).ok_or("use NAME=VALUE")?;
    match &*name.trim().to_ascii_lowercase() {
        IMAGE => Err("use --image"),
        REGISTRY_USERNAME | REGISTRY_PASSWORD => Err(
            "credentials do not belong in a BUILD file; use --header=x-buildbuddy-platform.NAME=VALUE",
        ),
        _ => Ok((name.trim().to_owned(), value.trim().to_owned())),
    }
}

fn parse_config_name(text: &str) -> Result<String, &'static str> {
    let is_plain = |it: char| it.is_ascii_alphanumeric() || "_-".contains(it);
    (text.starts_with(char::is_alphanumeric) && text.chars().all(is_plain))
        .then(|| text.to_owned())
        .ok_or("use letters, digits, _ and -, like remote-clang")
}

fn parse_package(text: &str) -> Result<String, &'static str> {
    let path =
        text.strip_prefix("//").or(text.strip_prefix("./")).unwrap_or(text).trim_end_matches('/');
    let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || b"._-".contains(&byte);
    let is_name = |name: &str| name.bytes().all(is_plain) && name.bytes().any(|it| it != b'.');
    path.split('/')
        .all(is_name)
        .then(|| path.to_owned())
        .ok_or("use a folder below the workspace's root, like tools/remote")
}
