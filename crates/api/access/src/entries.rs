//! The stored format of tokens, revocations, signing keys and distrusted writers. Each is an
//! immutable JSON object below `access/v1/` in the bucket, or in `--cache_dir` without one.
//! `access_store.rs` reads and writes them.
//!
//! | name | content |
//! |---|---|
//! | `token-HASH.json` | a [`StoredToken`]. Deleting it revokes the token |
//! | `revoked-HASH.json` | the same without a person's claims, written before a token is deleted. It tells a revocation from a loss, and outlasts a restored backup. The sign-out of a session cookie has only this object |
//! | `secret-RANDOM.json` | a key for sessions, share links and leases. The one whose name sorts first signs, so a rotation writes `secret--NUMBER-RANDOM.json` with a falling number |
//! | `distrust-NUMBER-RANDOM.json` | a [`DistrustedWriter`]. Of the objects for one writer, the one whose name sorts last is in force |
//! | `changed` | random digits, rewritten after each change of the others, so that nodes can poll one object instead of listing all |

use std::{fmt, time::UNIX_EPOCH};

use bbb_oidc::Claims;
use bbb_store::Provenance;
use serde::{Deserialize, Serialize};
use sha2::{Digest as _, Sha256};

/// Every token of the cluster begins with this, so that redaction and secret scanners recognise it.
pub(crate) const TOKEN_PREFIX: &str = "bbb_";
const MAX_TOKEN_NAME_BYTES: usize = 128;
/// How many digits of its hash name a token in lists.
const ID_DIGITS: usize = 12;

/// A new random token. The cluster stores only its [`TokenHash`].
pub fn new_token() -> String {
    format!("{TOKEN_PREFIX}{}", random_hex::<32>())
}

/// The current time as entries state it, in Unix seconds.
pub(crate) fn now() -> u64 {
    UNIX_EPOCH.elapsed().unwrap_or_default().as_secs()
}

pub(crate) fn random_hex<const BYTES: usize>() -> String {
    const_hex::encode(rand::random::<[u8; BYTES]>())
}

/// The SHA-256 hash of a token. Tokens are random, so a fast hash without a salt protects them.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct TokenHash(pub(crate) [u8; 32]);

impl TokenHash {
    /// The hash of `token`.
    pub fn of(token: &str) -> Self {
        Self(Sha256::digest(token.as_bytes()).into())
    }

    /// Reads the form that `Display` writes.
    pub fn parse(text: &str) -> Option<Self> {
        const_hex::decode_to_array(text).ok().map(Self)
    }

    /// The first digits, which name the token in lists.
    pub fn id(self) -> String {
        const_hex::encode(&self.0[..ID_DIGITS / 2])
    }

    pub(crate) fn object_name(self) -> String {
        format!("token-{self}.json")
    }

    pub(crate) fn revocation_name(self) -> String {
        format!("revoked-{self}.json")
    }

    /// The inverse of [`Self::object_name`].
    pub(crate) fn of_object(name: &str) -> Option<Self> {
        Self::parse(name.strip_prefix("token-")?.strip_suffix(".json")?)
    }

    /// The inverse of [`Self::revocation_name`].
    pub(crate) fn of_revocation(name: &str) -> Option<Self> {
        Self::parse(name.strip_prefix("revoked-")?.strip_suffix(".json")?)
    }
}

impl fmt::Display for TokenHash {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&const_hex::encode(self.0))
    }
}

/// The error says what a name may consist of.
pub(crate) fn check_token_name(name: &str) -> Result<(), String> {
    let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || b"-_./@+".contains(&byte);
    if (1..=MAX_TOKEN_NAME_BYTES).contains(&name.len()) && name.bytes().all(is_plain) {
        return Ok(());
    }
    Err(format!("a token's name has 1 to {MAX_TOKEN_NAME_BYTES} letters, digits and -_./@+"))
}

/// How a token was created.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum TokenKind {
    /// An administrator made it.
    Named,
    /// A person signed in to the web UI.
    Session,
    /// A person approved the subcommand `login` in a browser.
    Login,
    /// The policy file defines it. Its revocation is stored as that of a named token, which every
    /// release can read.
    Policy,
}

impl fmt::Display for TokenKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(match self {
            Self::Named => "named",
            Self::Session => "session",
            Self::Login => "login",
            Self::Policy => "policy",
        })
    }
}

/// The metadata of a token, without the token itself. Times are in Unix seconds.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct StoredToken {
    pub(crate) kind: TokenKind,
    /// The name of a named token, or else the person's identity at the sign-in.
    pub(crate) name: String,
    pub(crate) created: u64,
    pub(crate) created_by: String,
    /// `None` if the token never expires.
    pub(crate) expires: Option<u64>,
    /// `None` for a named token. The policy's rules are applied to these claims at each use, so a
    /// changed policy applies at once.
    pub(crate) person: Option<Person>,
}

impl StoredToken {
    pub(crate) fn has_expired(&self, now: u64) -> bool {
        self.expires.is_some_and(|expires| expires <= now)
    }

    /// The identity that it stands for.
    pub(crate) fn identity(&self) -> String {
        let is_named = matches!(self.kind, TokenKind::Named | TokenKind::Policy);
        let kind = if is_named { "token:" } else { "" };
        format!("{kind}{}", self.name)
    }
}

/// The OIDC claims of a person who has signed in.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct Person {
    pub(crate) issuer_url: String,
    pub(crate) claims: Claims,
}

/// The part of a result's [`Provenance`] that a [`DistrustedWriter`] names.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum WriterKind {
    /// The identity that uploaded a result or had it executed.
    Identity,
    /// The scope of that identity.
    Scope,
    /// The node that ran the action or accepted the upload.
    Node,
}

impl WriterKind {
    /// Each kind with its name.
    pub const NAMED: [(&str, Self); 3] =
        [("identity", Self::Identity), ("scope", Self::Scope), ("node", Self::Node)];
}

impl fmt::Display for WriterKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(Self::NAMED[*self as usize].0)
    }
}

/// A writer whose earlier results are cache misses.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DistrustedWriter {
    /// What `name` is compared with.
    pub kind: WriterKind,
    /// A whole name, or the start of names followed by `*`.
    pub name: String,
    /// The cutoff in Unix nanoseconds; 0 if the writer is trusted again.
    pub before_ns: u64,
}

impl DistrustedWriter {
    pub(crate) fn matches(&self, writer: &Provenance) -> bool {
        let is = |name: &str| !name.is_empty() && bbb_rows::InstanceSet::matches(&self.name, name);
        match self.kind {
            WriterKind::Identity => is(&writer.identity) || is(&writer.worker_identity),
            WriterKind::Scope => is(&writer.scope),
            WriterKind::Node => is(&writer.node),
        }
    }
}

/// The content of one object.
#[derive(Clone, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum AccessEntry {
    Token(StoredToken),
    Secret(String),
    Distrust(DistrustedWriter),
}
