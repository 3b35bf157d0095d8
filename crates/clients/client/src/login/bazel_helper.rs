//! The option that makes this program Bazel's credential helper for a host.

use std::{env, path::Path};

use anyhow::Context as _;

/// How Bazel gets the token for one host.
pub(super) struct BazelHelper {
    /// `None` if Bazel cannot use the host at all.
    pub(super) option: Option<String>,
    /// Lines that the user should read, if any.
    pub(super) note: String,
}

impl BazelHelper {
    pub(super) fn for_host(host: &str) -> anyhow::Result<Self> {
        // On macOS, the path is not resolved, and may be relative.
        let program = env::current_exe().and_then(std::path::absolute);
        let program = program.context("cannot find the path of this program")?;
        Ok(Self::of_program(host, &quoted(&program)?))
    }

    /// Bazel refuses every command if a helper's scope is no DNS name by the rules of RFC 1123.
    fn of_program(host: &str, program: &str) -> Self {
        let is_label = |label: &str| {
            !label.is_empty()
                && label.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'-')
        };
        let (option, note) = if host.split('.').all(is_label) {
            (Some(format!("--credential_helper={host}={program}")), String::new())
        } else if host.starts_with('[') {
            let note = "Bazel cannot limit a helper to an IPv6 address, so this one replaces .netrc and your default helper. \
                 To keep those, use a DNS name for the cluster.\n";
            (Some(format!("--credential_helper={program}")), note.to_owned())
        } else {
            let note = format!(
                "Bazel cannot use the name {host}, so it gets no settings. \
                 It needs an IP address, or a name with only letters, digits, dots and hyphens.\n"
            );
            (None, note)
        };
        Self { option, note }
    }
}

/// A path as one word of a `.bazelrc`.
pub(super) fn quoted(path: &Path) -> anyhow::Result<String> {
    Ok(shlex::try_quote(&path.to_string_lossy())?.into_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_scope_is_one_that_bazel_can_parse() {
        for (host, expected) in [
            ("node-1.example.com", Some("--credential_helper=node-1.example.com=/bbb")),
            ("10.0.0.7", Some("--credential_helper=10.0.0.7=/bbb")),
            ("[fd00::1]", Some("--credential_helper=/bbb")),
            ("build_cluster", None),
        ] {
            let BazelHelper { option, note } = BazelHelper::of_program(host, "/bbb");
            assert_eq!(option.as_deref(), expected);
            assert_eq!(note.is_empty(), option.is_some_and(|it| it.contains(host)), "{host}");
        }
    }
}
