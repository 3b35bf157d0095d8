//! The operator's settings for pulling container images, and the parsers of `--registry_mirror` and
//! `--allowed_images`.

use std::{fmt, str::FromStr, time::Duration};

use bbb_assets::HostPattern;
use url::{Position, Url};

use crate::{
    DockerConfig, Reference,
    reference::{RegistryHost, SCHEME, is_loopback, is_repository, is_within, looks_like_host},
};

/// The settings of [`Registries`](crate::Registries).
#[derive(Clone, Debug)]
pub struct Settings {
    /// The credentials for pulls that bring none (`--registry_config`).
    pub config: Option<DockerConfig>,
    /// The servers that are asked before their registries, in order (`--registry_mirror`).
    pub mirrors: Vec<Mirror>,
    /// The only images that may be used; all if it is empty (`--allowed_images`).
    pub allowed: Vec<AllowedImages>,
    /// Whether tags are refused (`--require_image_digests`).
    pub require_digests: bool,
    /// The limit for all packed layers of an image together.
    pub max_packed_bytes: u64,
    /// How long a tag is used without asking its registry.
    pub tag_fresh_for: Duration,
    /// How much longer a tag is used while its registry fails.
    pub tag_stale_for: Duration,
    /// How long a pull waits for the registry to confirm a stale tag, before it uses that tag
    /// unconfirmed.
    pub confirm_within: Duration,
    /// How long a pull is retried without progress while its registry is down.
    pub outage_timeout: Duration,
    /// How long a failed pull is answered from memory.
    pub failure_remembered_for: Duration,
    /// How long the answer or failure of a credential helper is used. Helpers state no expiry.
    pub helper_fresh_for: Duration,
    /// How long a pull waits for a credential helper.
    pub helper_timeout: Duration,
}

impl Default for Settings {
    fn default() -> Self {
        Self {
            config: None,
            mirrors: Vec::new(),
            allowed: Vec::new(),
            require_digests: false,
            max_packed_bytes: 32 << 30,
            tag_fresh_for: Duration::from_secs(5 * 60),
            tag_stale_for: Duration::from_secs(24 * 60 * 60),
            confirm_within: Duration::from_secs(5),
            outage_timeout: Duration::from_secs(30),
            failure_remembered_for: Duration::from_secs(10),
            helper_fresh_for: Duration::from_secs(60),
            helper_timeout: Duration::from_secs(10),
        }
    }
}

impl Settings {
    /// The servers that the operator has named, which may therefore have private addresses.
    pub(crate) fn named_servers(&self) -> Vec<HostPattern> {
        let mirrors = self.mirrors.iter().map(|mirror| &mirror.api);
        let allowed = self.allowed.iter().map(|allowed| allowed.registry.api());
        let mut servers = Vec::new();
        for api in mirrors.chain(allowed) {
            // A registry on a port of its own often has its token server at the host's HTTPS port,
            // so permit that port too.
            let token_port = (!is_loopback(api)).then_some(443);
            let host = api.host_str().unwrap_or_default();
            let ports = api.port_or_known_default().into_iter().chain(token_port);
            servers.extend(ports.flat_map(|port| format!("{host}:{port}").parse::<HostPattern>()));
        }
        servers
    }
}

/// Why a flag's value is invalid.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct SettingError(&'static str);

/// A server that has the images of a registry: `HOST=URL`, as in `docker.io=https://mirror.corp`.
///
/// A path in the URL is put before the repository's name. A path that contains `v2` is the root of
/// the API itself.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Mirror {
    /// The registry that is mirrored.
    pub(crate) of: RegistryHost,
    /// The mirror's own host, by which its credentials are found in `--registry_config`.
    pub(crate) host: RegistryHost,
    /// The URL that a repository's name is appended to.
    pub(crate) api: Url,
}

impl Mirror {
    /// The name that `repository` has at the mirror.
    pub(crate) fn repository(&self, repository: &str) -> String {
        let segments = self.api.path().split('/').skip_while(|segment| *segment != "v2").skip(1);
        segments.chain([repository]).collect::<Vec<_>>().join("/")
    }
}

impl FromStr for Mirror {
    type Err = SettingError;

    fn from_str(text: &str) -> Result<Self, SettingError> {
        let usage = SettingError("use HOST=URL, such as docker.io=https://mirror.example.com");
        let (of, url) = text.split_once('=').ok_or(usage)?;
        let of =
            RegistryHost::parse(of.trim()).filter(|_| looks_like_host(of.trim())).ok_or(usage)?;
        let api = Url::parse(url).ok().filter(|url| matches!(url.scheme(), "http" | "https"));
        let mut api = api.ok_or(SettingError("the URL must begin with https:// or http://"))?;
        if !api.username().is_empty() || api.password().is_some() {
            return Err(SettingError("put the mirror's login into --registry_config, not its URL"));
        }
        if api.query().is_some() || api.fragment().is_some() {
            return Err(SettingError("the URL must not have a query or a fragment"));
        }
        let host = RegistryHost::parse(&api[Position::BeforeHost..Position::AfterPort]);
        let host = host.ok_or(SettingError("the URL has an invalid host"))?;
        let path = api.path().trim_end_matches('/');
        let root = if path.split('/').any(|segment| segment == "v2") { "" } else { "/v2" };
        api.set_path(&format!("{root}{path}"));
        Ok(Self { of, host, api })
    }
}

impl fmt::Display for Mirror {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}={}", self.of, self.api)
    }
}

/// All images of a registry, or those in and below one repository: `ghcr.io`, `ghcr.io/acme`,
/// `docker.io/library`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AllowedImages {
    registry: RegistryHost,
    prefix: String,
}

impl AllowedImages {
    /// Whether `reference` is among the images. A prefix matches whole components only.
    pub fn contains(&self, reference: &Reference) -> bool {
        self.registry == *reference.registry() && is_within(reference.repository(), &self.prefix)
    }
}

impl FromStr for AllowedImages {
    type Err = SettingError;

    fn from_str(text: &str) -> Result<Self, SettingError> {
        let text = text.trim();
        let text = text.strip_prefix(SCHEME).unwrap_or(text);
        let text = text.strip_suffix("/*").unwrap_or(text).trim_end_matches('/');
        let (host, prefix) = text.split_once('/').unwrap_or((text, ""));
        let Some(registry) = RegistryHost::parse(host).filter(|_| looks_like_host(host)) else {
            return Err(SettingError(
                "use HOST or HOST/REPOSITORY, such as ghcr.io/acme or docker.io/library/debian",
            ));
        };
        if !prefix.is_empty() && !is_repository(prefix) {
            return Err(SettingError(
                "after the host, use a repository or its first components, in lower case and \
                 without a tag, digest or wildcard",
            ));
        }
        Ok(Self { registry, prefix: prefix.to_owned() })
    }
}

impl fmt::Display for AllowedImages {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let separator = if self.prefix.is_empty() { "" } else { "/" };
        write!(f, "{}{separator}{}", self.registry, self.prefix)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn the_path_of_a_mirror_is_a_prefix_or_the_api_root() {
        for (url, api, repository) in [
            ("http://m:5000/", "http://m:5000/v2", "a/b"),
            ("https://m/v2/", "https://m/v2", "a/b"),
            ("https://m/hub", "https://m/v2/hub", "hub/a/b"),
            ("https://m/api/v2/hub", "https://m/api/v2/hub", "hub/a/b"),
        ] {
            let mirror: Mirror = format!("index.docker.io={url}").parse().unwrap();
            assert_eq!(mirror.to_string(), format!("docker.io={api}"));
            assert_eq!(mirror.repository("a/b"), repository);
        }
    }

    #[test]
    fn errors_say_what_to_write() {
        for (text, hint) in [
            ("https://m", "use HOST=URL"),
            ("hub=https://m", "use HOST=URL"),
            ("a.io=m:5000", "must begin with https://"),
            ("a.io=https://me:secret@m", "--registry_config"),
            ("a.io=https://m?a", "query"),
        ] {
            let error = text.parse::<Mirror>().unwrap_err().to_string();
            assert!(error.contains(hint), "{text}: {error}");
        }
        for (text, hint) in [
            ("", "use HOST"),
            ("debian", "docker.io/library/debian"),
            ("*.corp", "use HOST"),
            ("https://a.io", "use HOST"),
            ("a.io/b:1", "without a tag"),
            ("a.io/b*", "wildcard"),
        ] {
            let error = text.parse::<AllowedImages>().unwrap_err().to_string();
            assert!(error.contains(hint), "{text}: {error}");
        }
    }

    #[test]
    fn allowed_prefixes_match_whole_components() {
        for (allowed, image, expected) in [
            ("a.io", "a.io/b/c", true),
            ("docker://A.io/b/*", "a.io/b/c", true),
            ("a.io/b/", "a.io/b:1", true),
            ("docker.io/library", "debian", true),
            ("a.io/b", "a.io/bc", false),
            ("a.io", "a.io:5000/b", false),
            ("a.io", "a.io.other.io/b", false),
            ("a.io", "other.io/a.io", false),
        ] {
            let reference = format!("docker://{image}").parse().unwrap();
            let contains = allowed.parse::<AllowedImages>().unwrap().contains(&reference);
            assert_eq!(contains, expected, "{allowed} {image}");
        }
    }

    #[test]
    fn named_servers_are_limited_to_their_ports() {
        let settings = Settings {
            mirrors: vec!["a.io=http://[::1]:5000".parse().unwrap()],
            allowed: vec!["git.corp:5050/a".parse().unwrap()],
            ..Settings::default()
        };
        let expected = ["[::1]:5000", "git.corp:5050", "git.corp:443"];
        assert_eq!(settings.named_servers(), expected.map(|text| text.parse().unwrap()));
    }

    proptest! {
        #[test]
        fn printed_settings_parse_to_the_same(host in "[aA]{1,2}[.:][b5]", path in "(/(a|v2|\\*|)){0,3}") {
            if let Ok(allowed) = format!("{host}{path}").parse::<AllowedImages>() {
                prop_assert_eq!(allowed.to_string().parse(), Ok(allowed));
            }
            if let Ok(mirror) = format!("{host}=https://{host}{path}").parse::<Mirror>() {
                prop_assert_eq!(mirror.to_string().parse(), Ok(mirror));
            }
        }
    }
}
