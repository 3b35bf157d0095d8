//! Parses and verifies the `checksum.sri` qualifier.
//!
//! The format is Subresource Integrity (<https://www.w3.org/TR/SRI/>): whitespace-separated hashes.
//! Only those of the strongest function count, and any one of them may match. SHA-1 and BLAKE3 are
//! accepted in addition, because Bazel sends them in this format.

use base64::{Engine as _, engine::general_purpose::STANDARD};
use bbb_digest::{Digest, Function};
use bbb_reapi::Invalid;

/// How many hashes one value may hold.
const MAX_HASHES: usize = 64;

/// The supported functions, strongest first.
const FUNCTIONS: [(&str, Function); 5] = [
    ("sha512", Function::Sha512),
    ("sha384", Function::Sha384),
    ("blake3", Function::Blake3),
    ("sha256", Function::Sha256),
    ("sha1", Function::Sha1),
];

/// The expected checksum of an asset.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Integrity {
    function: Function,
    name: &'static str,
    /// The content must match one of these.
    hashes: Vec<Box<[u8]>>,
}

impl Integrity {
    /// Parses the qualifier's value.
    ///
    /// # Errors
    /// If a hash is malformed, or none uses a supported function. An unverifiable checksum must not
    /// disable verification.
    pub fn parse(field: &str, text: &str) -> Result<Self, Invalid> {
        // The strongest function so far, as its index in `FUNCTIONS`, and its hashes.
        let mut found: Option<(usize, Vec<Box<[u8]>>)> = None;
        for (number, part) in text.split_ascii_whitespace().enumerate() {
            if number == MAX_HASHES {
                return Err(Invalid::new(field, format!("has more than {MAX_HASHES} hashes")));
            }
            let Some((name, rest)) = part.split_once('-') else {
                return Err(Invalid::new(field, "has an entry that is not FUNCTION-BASE64"));
            };
            // Skip unknown functions, as the specification requires.
            let Some(rank) = FUNCTIONS.iter().position(|(known, _)| *known == name) else {
                continue;
            };
            // Options may follow a `?`, and are ignored.
            let encoded = rest.split('?').next().unwrap_or_default();
            let (_, function) = FUNCTIONS[rank];
            let hash = STANDARD.decode(encoded).ok();
            let hash = hash.filter(|hash| hash.len() == function.hash_len());
            let Some(hash) = hash else {
                return Err(Invalid::new(
                    field,
                    format!("has a {name} hash with invalid base64 or length"),
                ));
            };
            match &mut found {
                Some((best, hashes)) if *best == rank => hashes.push(hash.into()),
                Some((best, _)) if *best < rank => {}
                _ => found = Some((rank, vec![hash.into()])),
            }
        }
        let Some((rank, hashes)) = found else {
            let known: Vec<&str> = FUNCTIONS.iter().map(|(name, _)| *name).collect();
            return Err(Invalid::new(field, format!("has no hash of {}", known.join(", "))));
        };
        let (name, function) = FUNCTIONS[rank];
        Ok(Self { function, name, hashes })
    }

    /// The checksum of content with this SHA-256 hash.
    pub(crate) fn sha256(hash: &[u8]) -> Self {
        Self { function: Function::Sha256, name: "sha256", hashes: vec![hash.into()] }
    }

    /// The checksum's hash function. No supported function needs the size in advance.
    pub(crate) fn function(&self) -> Function {
        self.function
    }

    /// Checks the content's digest against the expected hashes.
    ///
    /// # Errors
    /// On a mismatch, returns the actual checksum in SRI form.
    pub(crate) fn check(&self, digest: &Digest) -> Result<(), String> {
        if self.hashes.iter().any(|hash| **hash == *digest.hash()) {
            Ok(())
        } else {
            Err(format!("{}-{}", self.name, STANDARD.encode(digest.hash())))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HELLO_256: &str = "sha256-LPJNul+wow4m6DsqxbninhsWHlwfp0JecwQzYpOLmCQ=";
    const HELLO_1: &str = "sha1-qvTGHdzF6KLavt4PO0gs2a6pQ00=";
    const WRONG_256: &str = "sha256-AAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAA=";

    fn check(text: &str, bytes: &[u8]) -> Result<(), String> {
        let integrity = Integrity::parse("q", text).unwrap();
        integrity.check(&Digest::of(integrity.function(), bytes))
    }

    #[test]
    fn verifies_with_every_supported_function() {
        assert_eq!(check(HELLO_256, b"hello"), Ok(()));
        assert_eq!(check(HELLO_1, b"hello"), Ok(()));
        assert_eq!(check(WRONG_256, b"hello"), Err(HELLO_256.to_owned()));
        for (name, function) in FUNCTIONS {
            let hash = Digest::of(function, b"hello");
            let text = format!("{name}-{}?option", STANDARD.encode(hash.hash()));
            assert_eq!(check(&text, b"hello"), Ok(()), "{text}");
            assert!(check(&text, b"hullo").is_err(), "{text}");
        }
    }

    #[test]
    fn accepts_any_hash_of_the_strongest_function_only() {
        assert!(check(&format!("{HELLO_1} {WRONG_256}"), b"hello").is_err());
        assert!(check(&format!("{WRONG_256} {HELLO_1}"), b"hello").is_err());
        assert_eq!(check(&format!(" {WRONG_256}\t{HELLO_256} sha999-x "), b"hello"), Ok(()));
    }

    #[test]
    fn rejects_unverifiable_checksums() {
        for text in [
            "",
            "  ",
            "md5-XUFAKrxLKna5cZ2REBfFkg==",
            "sha256-",
            "sha256-abc",
            "sha256",
            HELLO_1.split_at(9).0,
        ] {
            assert!(Integrity::parse("q", text).is_err(), "{text:?}");
        }
        assert!(Integrity::parse("q", &vec![HELLO_1; MAX_HASHES + 1].join(" ")).is_err());
    }
}
