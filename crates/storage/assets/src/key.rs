//! Derives the key of an asset's record from its URI and qualifiers. Keys are persisted, so the
//! derivation must not change.

use bbb_digest::{Digest, Function};

use crate::{AssetKind, AssetUri, Qualifiers};

/// The record key for `uri` and `qualifiers`, hashed with the asset's digest function.
///
/// The key has the form of a digest but names no blob. Credentials do not affect it.
pub(crate) fn key(
    kind: AssetKind,
    function: Function,
    uri: &AssetUri,
    qualifiers: &Qualifiers,
) -> Digest {
    let mut bytes = match qualifiers.scope() {
        Some(scope) => format!("bbb scoped asset 1\0{}\0{scope}", scope.len()).into_bytes(),
        None => b"bbb asset 1\0".to_vec(),
    };
    bytes.push(match kind {
        AssetKind::Blob => b'b',
        AssetKind::Directory => b'd',
    });
    let mut add = |part: &str| {
        bytes.extend_from_slice(&(part.len() as u64).to_le_bytes());
        bytes.extend_from_slice(part.as_bytes());
    };
    add(uri.name());
    for (name, value) in qualifiers.identity() {
        add(name);
        add(value);
    }
    Digest::of(function, &bytes)
}

#[cfg(test)]
mod tests {
    use std::collections::HashSet;

    use super::*;

    fn of(kind: AssetKind, function: Function, uri: &str, pairs: &[(&str, &str)]) -> Digest {
        let uri = AssetUri::parse("uris", uri).unwrap();
        let uris = std::slice::from_ref(&uri);
        let qualifiers = Qualifiers::parse(kind, uris, pairs.iter().copied()).unwrap();
        key(kind, function, &uri, &qualifiers)
    }

    #[test]
    fn different_assets_have_different_keys() {
        use {AssetKind::*, Function::*};
        let keys = [
            of(Blob, Sha256, "https://a/x", &[]),
            of(Directory, Sha256, "https://a/x", &[]),
            of(Blob, Blake3, "https://a/x", &[]),
            of(Blob, Sha256, "https://a/y", &[]),
            of(Blob, Sha256, "https://a/x?y", &[]),
            of(Blob, Sha256, "https://a/x", &[("a", "bc")]),
            of(Blob, Sha256, "https://a/x", &[("ab", "c")]),
            of(Blob, Sha256, "https://a/x", &[("a", "b"), ("c", "")]),
        ];
        assert_eq!(keys.iter().collect::<HashSet<_>>().len(), keys.len());
    }

    #[test]
    fn credentials_and_qualifier_order_do_not_affect_the_key() {
        let key = of(AssetKind::Blob, Function::Sha256, "https://a/x", &[("a", "b"), ("c", "d")]);
        let same = [("c", "d"), ("http_header:X-Token", "secret"), ("a", "b")];
        assert_eq!(of(AssetKind::Blob, Function::Sha256, "https://me:pw@A:443/x", &same), key);
    }

    #[test]
    fn key_derivation_is_stable() {
        let key = of(AssetKind::Blob, Function::Sha256, "https://a/x", &[("a", "b")]);
        let expected = "ef6e69f6dc92b6a60749d0e390bf2cac11b648d23102469347c09eb7d93082c6/50";
        assert_eq!(key.to_string(), expected);
    }
}
