//! Parses the paths of the OCI distribution API that a pull needs. It does no I/O.

use bbb_registry::{Reference, Version};

/// Where the proxy hands out tokens. No repository begins with an underscore.
pub(crate) const TOKEN_PATH: &str = "/v2/_token";

/// What a request to a registry asks for.
#[derive(Debug, PartialEq, Eq)]
pub enum Route {
    /// Whether this is a registry, and how to authenticate.
    VersionCheck,
    /// A bearer token.
    Token,
    /// A manifest or an index.
    Manifest(Reference),
    /// The configuration or layer with this SHA-256 hash.
    Blob([u8; 32]),
    /// The artifacts that refer to a manifest.
    Referrers,
    /// One of the last three, with a malformed repository, tag or digest.
    Malformed,
    /// Anything else.
    Unsupported,
}

impl Route {
    /// Parses the path of a request to `registry`, which is a host with an optional port.
    pub fn parse(registry: &str, path: &str) -> Self {
        match path {
            "/v2/" => return Self::VersionCheck,
            TOKEN_PATH => return Self::Token,
            _ => {}
        }
        // From the end, because a repository may be called `manifests`.
        let parts: Vec<_> = path.strip_prefix("/v2/").unwrap_or("").rsplitn(3, '/').collect();
        let [version, kind @ ("manifests" | "blobs" | "referrers"), repository] = parts[..] else {
            return Self::Unsupported;
        };
        // A reference may have a tag before its digest, which a path may not.
        if repository.contains([':', '@']) {
            return Self::Malformed;
        }
        let separator = if version.contains(':') { '@' } else { ':' };
        let text = format!("docker://{registry}/{repository}{separator}{version}");
        let Ok(reference) = text.parse::<Reference>() else { return Self::Malformed };
        match (kind, reference.version()) {
            ("manifests", _) => Self::Manifest(reference),
            (_, Version::Tag(_)) => Self::Malformed,
            ("blobs", Version::Digest(hash)) => Self::Blob(*hash),
            (_, Version::Digest(_)) => Self::Referrers,
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn any_repository_is_routed(
            repository in "((v2|manifests|blobs|a)/){0,3}(manifests|blobs|referrers|a)",
            tag in "manifests|blobs|1",
            hash: [u8; 32],
        ) {
            let route = |kind, last| Route::parse("r.test", &format!("/v2/{repository}/{kind}/{last}"));
            let digest = Version::Digest(hash).to_string();
            let tagged: Reference = format!("docker://r.test/{repository}:{tag}").parse().unwrap();
            prop_assert_eq!(route("manifests", &digest), Route::Manifest(tagged.with_digest(hash)));
            prop_assert_eq!(route("manifests", &tag), Route::Manifest(tagged));
            prop_assert_eq!(route("blobs", &digest), Route::Blob(hash));
            prop_assert_eq!(route("referrers", &digest), Route::Referrers);
            prop_assert_eq!(route("referrers", &tag), Route::Malformed);
            prop_assert_eq!(route("tags", &tag), Route::Unsupported);
        }

        #[test]
        fn a_reference_names_exactly_what_the_path_names(
            path in "/v2/a([/:@.]a){0,2}/manifests/(a|[:@]|sha256:a{64}){1,2}",
        ) {
            if let Route::Manifest(it) = Route::parse("r.test", &path) {
                let named = format!("{}/manifests/{}", it.name(), it.version());
                prop_assert_eq!(named.replacen("r.test", "/v2", 1), path);
            }
        }
    }
}
