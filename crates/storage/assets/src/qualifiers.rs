//! Parses a request's qualifiers, and separates those that identify the asset from credentials.

use std::collections::BTreeMap;

use bbb_reapi::Invalid;

use crate::{AssetKind, AssetUri, Credentials, Integrity};

/// The field that `BadRequest` details name.
const FIELD: &str = "qualifiers";

/// How many qualifiers one request may have.
const MAX_QUALIFIERS: usize = 512;

/// The resource type of a git repository, as recommended in the documentation of `Qualifier`.
const GIT: &str = "application/x-git";

/// The parsed qualifiers of a request.
#[derive(Clone, Debug, Default)]
pub struct Qualifiers {
    /// The qualifiers that identify the asset, by name.
    identity: BTreeMap<Box<str>, Box<str>>,
    integrity: Option<Integrity>,
    credentials: Credentials,
    /// The names of qualifiers that fetching does not support.
    unsupported: Vec<Box<str>>,
    /// The scope whose private record is addressed; `None` for the shared record. No client can
    /// send this as a qualifier.
    scope: Option<Box<str>>,
}

impl Qualifiers {
    /// Parses the name-value pairs of a request for an asset of `kind` at `uris`.
    ///
    /// # Errors
    /// If a name is empty or duplicated, a value is invalid, or there are too many. Unknown names
    /// are accepted, because an asset may have been pushed with them.
    pub fn parse<'a>(
        kind: AssetKind,
        uris: &[AssetUri],
        pairs: impl IntoIterator<Item = (&'a str, &'a str)>,
    ) -> Result<Self, Invalid> {
        let mut qualifiers = Self::default();
        let mut names = std::collections::BTreeSet::new();
        for (name, value) in pairs {
            if name.is_empty() {
                return Err(Invalid::new(format!("{FIELD}.name"), "is empty"));
            }
            if !names.insert(name) || names.len() > MAX_QUALIFIERS {
                let what = format!(
                    "{name:?} is given twice, or there are more than {MAX_QUALIFIERS} qualifiers"
                );
                return Err(Invalid::new(format!("{FIELD}.name"), what));
            }
            qualifiers.add(kind, uris, name, value)?;
        }
        qualifiers.credentials.add_userinfo(uris);
        Ok(qualifiers)
    }

    fn add(
        &mut self,
        kind: AssetKind,
        uris: &[AssetUri],
        name: &str,
        value: &str,
    ) -> Result<(), Invalid> {
        let field = &format!("{FIELD}[{}]", shortened(name));
        if let Some(header) = name.strip_prefix("http_header:") {
            return self.credentials.add_for_all(field, header, value);
        }
        if let Some(header) = name.strip_prefix("http_header_url:") {
            return self.credentials.add_for_one(field, header, value, uris.len());
        }
        match name {
            "bazel.auth_headers" => return self.credentials.add_by_url(field, value, uris),
            "checksum.sri" => self.integrity = Some(Integrity::parse(field, value)?),
            // Downloading a repository's URL as a blob would return its web page.
            "resource_type" if kind == AssetKind::Blob && value == GIT => {
                self.unsupported.push(name.into());
            }
            "resource_type" | "bazel.canonical_id" => {}
            "directory" | "vcs.branch" | "vcs.commit" if kind == AssetKind::Directory => {}
            _ => self.unsupported.push(name.into()),
        }
        self.identity.insert(name.into(), value.into());
        Ok(())
    }

    /// Makes these the qualifiers of the record that only `scope` reads and writes.
    pub fn confine_to(&mut self, scope: &str) {
        self.scope = Some(scope.into());
    }

    pub(crate) fn scope(&self) -> Option<&str> {
        self.scope.as_deref()
    }

    /// The expected checksum, if the client gave one.
    pub fn integrity(&self) -> Option<&Integrity> {
        self.integrity.as_ref()
    }

    /// The headers to fetch with.
    pub fn credentials(&self) -> &Credentials {
        &self.credentials
    }

    /// The qualifiers that identify the asset, sorted by name.
    pub(crate) fn identity(&self) -> impl Iterator<Item = (&str, &str)> {
        self.identity.iter().map(|(name, value)| (&**name, &**value))
    }

    /// The names of qualifiers that fetching does not support.
    pub fn unsupported(&self) -> &[Box<str>] {
        &self.unsupported
    }

    /// The value of an identifying qualifier.
    pub fn get(&self, name: &str) -> Option<&str> {
        self.identity.get(name).map(|value| &**value)
    }

    /// Whether `resource_type` names a git repository.
    pub fn is_git(&self) -> bool {
        self.get("resource_type") == Some(GIT)
    }

    /// Whether the fetched asset may be cached for other clients. Content fetched with client
    /// headers is private (RFC 9111, section 3.5), unless there is a checksum: as in the CAS,
    /// knowing the hash grants access.
    pub(crate) fn may_be_shared(&self) -> bool {
        self.credentials.is_empty() || self.integrity.is_some()
    }
}

/// Truncates client input for an error message.
fn shortened(text: &str) -> &str {
    &text[..text.floor_char_boundary(80)]
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(kind: AssetKind, pairs: &[(&str, &str)]) -> Result<Qualifiers, Invalid> {
        let uris = [AssetUri::parse("uris", "https://a/x").unwrap()];
        Qualifiers::parse(kind, &uris, pairs.iter().copied())
    }

    #[test]
    fn separates_identity_credentials_and_unsupported_qualifiers() {
        let qualifiers = parse(
            AssetKind::Blob,
            &[
                ("http_header:Accept", "text/html"),
                ("vcs.commit", "abc"),
                ("checksum.sri", "sha256-LPJNul+wow4m6DsqxbninhsWHlwfp0JecwQzYpOLmCQ="),
                ("bazel.canonical_id", "x"),
                ("my.own", "y"),
            ],
        );
        let qualifiers = qualifiers.unwrap();
        let names: Vec<&str> = qualifiers.identity().map(|(name, _)| name).collect();
        assert_eq!(names, ["bazel.canonical_id", "checksum.sri", "my.own", "vcs.commit"]);
        let unsupported: Vec<&str> = qualifiers.unsupported().iter().map(|name| &**name).collect();
        assert_eq!(unsupported, ["vcs.commit", "my.own"]);
        assert!(qualifiers.integrity().is_some() && qualifiers.may_be_shared());
        let unchecked =
            parse(AssetKind::Directory, &[("http_header:A", "b"), ("vcs.commit", "abc")]).unwrap();
        assert!(unchecked.unsupported().is_empty() && !unchecked.may_be_shared());
    }

    #[test]
    fn git_resource_type_is_supported_only_for_directories() {
        let pairs = [("resource_type", GIT)];
        let blob = parse(AssetKind::Blob, &pairs).unwrap();
        assert_eq!(blob.unsupported().iter().map(|name| &**name).collect::<Vec<_>>(), [pairs[0].0]);
        let directory = parse(AssetKind::Directory, &pairs).unwrap();
        assert!(directory.unsupported().is_empty() && directory.is_git());
        let file = parse(AssetKind::Blob, &[("resource_type", "application/gzip")]).unwrap();
        assert!(file.unsupported().is_empty());
    }

    #[test]
    fn rejects_invalid_qualifiers() {
        for pairs in [
            &[("", "x")][..],
            &[("a", "x"), ("a", "x")],
            &[("checksum.sri", "x")],
            &[("http_header:", "x")],
            &[("http_header_url:1:a", "x")],
        ] {
            assert!(parse(AssetKind::Blob, pairs).is_err(), "{pairs:?}");
        }
    }
}
