//! The signed tokens in session cookies and share links, for the `Authenticator`.
//!
//! Browsers cannot send `--required_header`, so they exchange its value for a token. A token is
//! signed with a key derived from that value: every node accepts it, none stores it, and it ends
//! when the value is withdrawn or its user signs out.

use crate::entries::TokenHash;

/// The signing key of one header value, or of the cluster's secret. Comparing two takes constant
/// time.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) struct SigningKey(blake3::Hash);

/// The access that a signed token gives. It is part of the signed message.
#[derive(Clone, Copy)]
pub(crate) enum TokenPurpose<'a> {
    /// The whole web UI.
    Session,
    /// The web UI, with the permissions of the API token that has this hash.
    TokenSession(TokenHash),
    /// The pages of the build with this id.
    Build(&'a str),
}

/// The parts of a token, before its signature is checked.
pub(crate) struct SignedToken {
    /// In Unix seconds.
    pub(crate) expires: u64,
    pub(crate) signature: blake3::Hash,
}

impl SignedToken {
    pub(crate) fn parse(token: &str) -> Option<Self> {
        let (expires, signature) = token.split_once('-')?;
        let signature = blake3::Hash::from_hex(signature).ok()?;
        Some(Self { expires: expires.parse().ok()?, signature })
    }
}

impl SigningKey {
    /// The key for a header with this value.
    pub(crate) fn derive(value: &[u8]) -> Self {
        Self(blake3::derive_key("buildbuildbuild pages v1 tokens", value).into())
    }

    /// The key with which tickets and tasks are sealed for external workers.
    pub(crate) fn encryption_key(self) -> [u8; 32] {
        blake3::derive_key("buildbuildbuild external workers v1 seals", self.0.as_bytes())
    }

    /// The random part of the API token that a submitted form stands for.
    pub(crate) fn token_of_form(self, form: &str) -> blake3::Hash {
        let key = blake3::derive_key("buildbuildbuild pages v1 forms", self.0.as_bytes());
        blake3::keyed_hash(&key, form.as_bytes())
    }

    /// A token that is valid until `expires`, in Unix seconds.
    pub(crate) fn issue(self, purpose: TokenPurpose<'_>, expires: u64) -> String {
        format!("{expires}-{}", self.sign(purpose, expires))
    }

    /// Whether `token` is signed with this key for `purpose`, and valid at `now`, in Unix seconds.
    pub(crate) fn accepts(self, token: &str, purpose: TokenPurpose<'_>, now: u64) -> bool {
        SignedToken::parse(token)
            .is_some_and(|it| now < it.expires && it.signature == self.sign(purpose, it.expires))
    }

    fn sign(self, purpose: TokenPurpose<'_>, expires: u64) -> blake3::Hash {
        let message = match purpose {
            TokenPurpose::Session => format!("{expires} session"),
            TokenPurpose::TokenSession(hash) => format!("{expires} token {hash}"),
            TokenPurpose::Build(id) => format!("{expires} build {id}"),
        };
        blake3::keyed_hash(self.0.as_bytes(), message.as_bytes())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn token_opens_only_its_grant_until_it_expires() {
        let key = SigningKey::derive(b"a=b");
        let token = key.issue(TokenPurpose::Build("one"), 100);
        assert!(key.accepts(&token, TokenPurpose::Build("one"), 99));
        assert!(!key.accepts(&token, TokenPurpose::Build("one"), 100));
        // A digit in front changes the expiry time, with which a token begins.
        assert!(!key.accepts(&format!("9{token}"), TokenPurpose::Build("one"), 99));
        assert!(!key.accepts(&token, TokenPurpose::Build("two"), 99));
        assert!(!key.accepts(&token, TokenPurpose::Session, 99));
        assert!(!SigningKey::derive(b"rotated").accepts(&token, TokenPurpose::Build("one"), 99));
        assert!((0..token.len()).all(|end| !key.accepts(
            &token[..end],
            TokenPurpose::Build("one"),
            0
        )));
    }

    /// Browsers and chat logs hold tokens across upgrades.
    #[test]
    fn the_format_of_tokens_never_changes() {
        let secret = blake3::derive_key("buildbuildbuild pages v1 tokens", b"value");
        for (purpose, message) in
            [(TokenPurpose::Session, "7 session"), (TokenPurpose::Build("b"), "7 build b")]
        {
            let expected = format!("7-{}", blake3::keyed_hash(&secret, message.as_bytes()));
            assert_eq!(SigningKey::derive(b"value").issue(purpose, 7), expected);
        }
    }
}
