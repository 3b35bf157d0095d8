//! Parses the names of images by Docker's rules (`distribution/reference`).

use std::{fmt, net::Ipv6Addr, str::FromStr};

use url::{Host, Url};

/// The prefix of every reference.
pub(crate) const SCHEME: &str = "docker://";

/// Docker Hub's name in references, and the host that serves its API.
pub(crate) const DOCKER_HUB: &str = "docker.io";
const DOCKER_HUB_API: &str = "registry-1.docker.io";

const MAX_HOST_BYTES: usize = 255;
const MAX_REPOSITORY_BYTES: usize = 255;
const MAX_TAG_BYTES: usize = 128;

/// The name of an image: `docker://[HOST/]REPOSITORY[:TAG][@sha256:HEX]`. `Display` gives the full
/// form.
///
/// Without a host the registry is Docker Hub, where a repository of one component lies in
/// `library`. The default tag is `latest`. A digest takes precedence over a tag.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Reference {
    registry: RegistryHost,
    repository: String,
    version: Version,
}

/// Which image of a repository is meant.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Version {
    /// A name that may move to another image.
    Tag(String),
    /// The SHA-256 hash of a manifest or index.
    Digest([u8; 32]),
}

/// Why a text is not a [`Reference`]. No message quotes the text, which may contain a password.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ReferenceError {
    /// The prefix is missing.
    #[error("container-image must begin with docker://")]
    Scheme,
    /// The first component looks like a host, and is none.
    #[error("container-image has an invalid registry: use HOST or HOST:PORT, without https://")]
    Host,
    /// The repository is empty, too long or has other characters.
    #[error(
        "container-image has an invalid repository: use up to 255 lowercase letters and digits, \
         separated by '/', '.', '_' or '-'"
    )]
    Repository,
    /// The tag is empty, too long or has other characters.
    #[error(
        "container-image has an invalid tag: use up to 128 letters, digits, '_', '.' and '-', \
         and do not begin with '.' or '-'"
    )]
    Tag,
    /// The digest is malformed or uses another function.
    #[error("container-image must have sha256: and 64 lowercase hexadecimal digits after '@'")]
    Digest,
}

impl Reference {
    /// The registry and repository, as in `docker.io/library/debian`.
    pub fn name(&self) -> String {
        format!("{}/{}", self.registry, self.repository)
    }

    /// The tag or digest.
    pub fn version(&self) -> &Version {
        &self.version
    }

    /// Whether both images are in the same registry.
    pub fn has_registry_of(&self, other: &Self) -> bool {
        self.registry == other.registry
    }

    pub(crate) fn registry(&self) -> &RegistryHost {
        &self.registry
    }

    pub(crate) fn repository(&self) -> &str {
        &self.repository
    }

    /// The same repository at a digest.
    #[must_use]
    pub fn with_digest(&self, hash: [u8; 32]) -> Self {
        Self { version: Version::Digest(hash), ..self.clone() }
    }
}

impl FromStr for Reference {
    type Err = ReferenceError;

    fn from_str(text: &str) -> Result<Self, ReferenceError> {
        let text = text.strip_prefix(SCHEME).ok_or(ReferenceError::Scheme)?;
        let (text, digest) = match text.split_once('@') {
            Some((text, digest)) => {
                (text, Some(parse_sha256(digest).ok_or(ReferenceError::Digest)?))
            }
            None => (text, None),
        };
        let (registry, path) = match text.split_once('/') {
            Some((host, path)) if looks_like_host(host) => (host, path),
            _ => (DOCKER_HUB, text),
        };
        let registry = RegistryHost::parse(registry).ok_or(ReferenceError::Host)?;
        let (path, tag) = path.split_once(':').unwrap_or((path, "latest"));
        let is_official = registry.name == DOCKER_HUB && !path.contains('/');
        let repository = if is_official { format!("library/{path}") } else { path.to_owned() };
        if !is_repository(&repository) {
            return Err(ReferenceError::Repository);
        }
        if !is_tag(tag) {
            return Err(ReferenceError::Tag);
        }
        let version = digest.map_or_else(|| Version::Tag(tag.to_owned()), Version::Digest);
        Ok(Self { registry, repository, version })
    }
}

impl fmt::Display for Reference {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let separator = match self.version {
            Version::Tag(_) => ':',
            Version::Digest(_) => '@',
        };
        write!(f, "{SCHEME}{}/{}{separator}{}", self.registry, self.repository, self.version)
    }
}

impl fmt::Display for Version {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Tag(tag) => f.write_str(tag),
            Self::Digest(hash) => write!(f, "sha256:{}", const_hex::encode(hash)),
        }
    }
}

/// A registry's host with an optional port, in lower case. All names of Docker Hub are `docker.io`.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct RegistryHost {
    name: String,
    api: Url,
}

impl RegistryHost {
    pub(crate) fn parse(text: &str) -> Option<Self> {
        let (host, port) = match text.rsplit_once(':') {
            Some((host, port)) if !text.ends_with(']') => (host, Some(port)),
            _ => (text, None),
        };
        let is_port = |port: &str| !port.is_empty() && port.bytes().all(|c| c.is_ascii_digit());
        if text.len() > MAX_HOST_BYTES || !is_host(host) || !port.is_none_or(is_port) {
            return None;
        }
        let name = text.to_ascii_lowercase();
        let (name, server) = match name.as_str() {
            DOCKER_HUB | DOCKER_HUB_API | "index.docker.io" => (DOCKER_HUB, DOCKER_HUB_API),
            name => (name, name),
        };
        let api = |scheme| Url::parse(&format!("{scheme}://{server}/v2")).ok();
        let api = api("http").filter(is_loopback).or_else(|| api("https"))?;
        Some(Self { name: name.to_owned(), api })
    }

    /// The root of the registry's API. It uses plain HTTP only on loopback.
    pub(crate) fn api(&self) -> &Url {
        &self.api
    }
}

impl fmt::Display for RegistryHost {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.name)
    }
}

/// Whether the first component of a name is a registry rather than a user of Docker Hub.
pub(crate) fn looks_like_host(component: &str) -> bool {
    component == "localhost" || component.contains(['.', ':'])
}

pub(crate) fn is_loopback(url: &Url) -> bool {
    match url.host() {
        Some(Host::Domain(name)) => name == "localhost",
        Some(Host::Ipv4(address)) => address.is_loopback(),
        Some(Host::Ipv6(address)) => address.is_loopback(),
        None => false,
    }
}

pub(crate) fn is_repository(path: &str) -> bool {
    let is_plain = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit();
    let is_separator =
        |between: &str| matches!(between, "." | "_" | "__") || between.bytes().all(|c| c == b'-');
    let is_component = |component: &str| {
        component.starts_with(is_plain)
            && component.ends_with(is_plain)
            && component.split(is_plain).all(is_separator)
    };
    path.len() <= MAX_REPOSITORY_BYTES && path.split('/').all(is_component)
}

/// Whether `repository` is `prefix` or lies below it. The empty prefix contains all.
pub(crate) fn is_within(repository: &str, prefix: &str) -> bool {
    let rest = repository.strip_prefix(prefix);
    prefix.is_empty() || rest.is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
}

/// Parses `sha256:HEX`.
pub(crate) fn parse_sha256(text: &str) -> Option<[u8; 32]> {
    let hex = text.strip_prefix("sha256:")?;
    let is_lowercase = hex.bytes().all(|c| matches!(c, b'0'..=b'9' | b'a'..=b'f'));
    const_hex::decode_to_array(hex).ok().filter(|_| is_lowercase)
}

fn is_host(host: &str) -> bool {
    if let Some(address) = host.strip_prefix('[').and_then(|host| host.strip_suffix(']')) {
        return address.parse::<Ipv6Addr>().is_ok();
    }
    let is_plain = |c: char| c.is_ascii_alphanumeric();
    host.split('.').all(|label| {
        label.starts_with(is_plain)
            && label.ends_with(is_plain)
            && label.chars().all(|c| is_plain(c) || c == '-')
    })
}

fn is_tag(tag: &str) -> bool {
    let is_word = |c: char| c.is_ascii_alphanumeric() || c == '_';
    tag.len() <= MAX_TAG_BYTES
        && tag.starts_with(is_word)
        && tag.chars().all(|c| is_word(c) || c == '.' || c == '-')
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn completes_references_as_docker_does() {
        let digest = format!("sha256:{}", "0a".repeat(32));
        for (text, full) in [
            ("debian", "docker.io/library/debian:latest"),
            ("debian:12.5-slim", "docker.io/library/debian:12.5-slim"),
            ("me/tools", "docker.io/me/tools:latest"),
            ("index.docker.io/debian", "docker.io/library/debian:latest"),
            ("GCR.io/a/b__c/d--e:V_1", "gcr.io/a/b__c/d--e:V_1"),
            ("localhost/a", "localhost/a:latest"),
            ("localhost:5000", "docker.io/library/localhost:5000"),
            ("host:5000/a", "host:5000/a:latest"),
            ("[::1]:5000/a:b", "[::1]:5000/a:b"),
            ("[::1]/a:b", "[::1]/a:b"),
            (&format!("a.io/b:ignored@{digest}"), &format!("a.io/b@{digest}")),
        ] {
            let reference: Reference = format!("docker://{text}").parse().unwrap();
            assert_eq!(reference.to_string(), format!("docker://{full}"));
        }
    }

    #[test]
    fn names_the_malformed_part() {
        use ReferenceError::*;
        assert_eq!("debian".parse::<Reference>(), Err(Scheme));
        for (text, error) in [
            ("", Repository),
            ("Debian", Repository),
            ("a.io/", Repository),
            ("a.io/b//c", Repository),
            ("a.io/../c", Repository),
            ("a.io/b___c", Repository),
            ("a.io/b?c", Repository),
            (&format!("a.io/{}", "b".repeat(256)), Repository),
            ("https://a.io/b", Host),
            ("a.io:99999/b", Host),
            ("-a.io/b", Host),
            ("a:", Tag),
            ("a:.b", Tag),
            ("a:b c", Tag),
            (&format!("a:{}", "b".repeat(129)), Tag),
            ("me:password@a.io/b", Digest),
            ("a@sha256:0a", Digest),
            (&format!("a@sha256:{}", "0A".repeat(32)), Digest),
            (&format!("a@sha256:0x{}", "0a".repeat(32)), Digest),
            (&format!("a@sha512:{}", "0a".repeat(64)), Digest),
        ] {
            assert_eq!(format!("docker://{text}").parse::<Reference>(), Err(error), "{text}");
        }
    }

    #[test]
    fn only_loopback_registries_use_plain_http() {
        for (host, api) in [
            ("docker.io", "https://registry-1.docker.io/v2"),
            ("10.0.0.1:5000", "https://10.0.0.1:5000/v2"),
            ("a.io:80", "https://a.io:80/v2"),
            ("localhost.a.io", "https://localhost.a.io/v2"),
            ("localhost:5000", "http://localhost:5000/v2"),
            ("127.0.0.2", "http://127.0.0.2/v2"),
            ("[::1]:443", "http://[::1]:443/v2"),
        ] {
            assert_eq!(RegistryHost::parse(host).unwrap().api().as_str(), api);
        }
    }

    proptest! {
        #[test]
        fn the_full_form_parses_to_the_same_reference(
            host in "|localhost/|docker\\.io/|[a-bA0-1.:-]{1,6}/|\\[::1\\](:5)?/",
            path in "[a-b0]{1,2}([/._-]{1,2}[a-b0]{1,2}){0,2}",
            version in "|:[aA_.-]{0,3}|(:a)?@sha256:[0-9a-f]{64}",
        ) {
            if let Ok(reference) = format!("docker://{host}{path}{version}").parse::<Reference>() {
                // A URL normalises `..`, and ends its path at `?` or `#`.
                let url = format!("{}/{}/{}", reference.registry.api, reference.repository, reference.version);
                prop_assert_eq!(Url::parse(&url).unwrap().to_string(), url);
                prop_assert_eq!(reference.to_string().parse(), Ok(reference));
            }
        }
    }
}
