//! The page tokens of `GetTree`, which stay valid while directories are evicted or uploaded.
//!
//! A token is a position in the breadth-first list of all directories that the tree names, stored
//! or not. That list changes only if a directory with subdirectories becomes readable or
//! unreadable. So a token also has a fingerprint of the list before it, and a call whose list
//! differs there starts again at the root: a client may get a directory twice, but never misses
//! one.

use std::{collections::HashSet, iter, sync::Arc};

use bbb_digest::Digest;
use bbb_reapi::{Directory, Invalid};

/// Where a page starts.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct PageToken {
    position: usize,
    fingerprint: u64,
}

impl PageToken {
    /// Parses a token that was issued for `root`. `None` for the empty text, which asks for the
    /// first page.
    pub(super) fn parse(root: Digest, text: &str) -> Result<Option<Self>, Invalid> {
        if text.is_empty() {
            return Ok(None);
        }
        let parse = || {
            let rest = text.strip_prefix(&root.hex().as_str()[..16])?.strip_prefix('-')?;
            let (position, fingerprint) = rest.split_once('-')?;
            let fingerprint = u64::from_str_radix(fingerprint, 16).ok()?;
            Some(Self { position: position.parse().ok()?, fingerprint })
        };
        let token = parse().map(Some);
        token.ok_or_else(|| Invalid::new("page_token", "was not issued for this root directory"))
    }

    /// The text for a client, which is valid only for this root.
    pub(super) fn text(self, root: Digest) -> String {
        format!("{}-{}-{:x}", &root.hex().as_str()[..16], self.position, self.fingerprint)
    }

    /// The token that follows the directory `digest`. All nodes must compute the same.
    fn after(self, digest: &Digest) -> Self {
        const FNV_PRIME: u64 = 0x100_0000_01b3;
        let mix = |sum: u64, byte: &u8| (sum ^ u64::from(*byte)).wrapping_mul(FNV_PRIME);
        let fingerprint = digest.hash().iter().take(8).fold(self.fingerprint, mix);
        Self { position: self.position + 1, fingerprint }
    }
}

/// The tokens of one call.
pub(super) struct PageTokens {
    /// A token for each directory that the tree references, stored or not, and one for the end.
    referenced: Vec<PageToken>,
    /// A token for each directory that is sent.
    sent: Vec<PageToken>,
}

impl PageTokens {
    /// `found` has the readable directories in breadth-first order. Those in `missing` are not
    /// sent.
    pub(super) fn new(
        root: Digest,
        found: &[(Digest, Arc<Directory>)],
        missing: &HashSet<Digest>,
    ) -> Self {
        let children = found.iter().flat_map(|(_, directory)| &directory.directories);
        let mut seen = HashSet::new();
        let mut tokens = Self { referenced: Vec::new(), sent: Vec::new() };
        let mut token = PageToken::default();
        for digest in iter::once(&root).chain(children.map(|node| &node.digest)) {
            if !seen.insert(digest) {
                continue;
            }
            tokens.referenced.push(token);
            if !missing.contains(digest) {
                tokens.sent.push(token);
            }
            token = token.after(digest);
        }
        tokens.referenced.push(token);
        tokens
    }

    /// The token of the page that starts with the sent directory `index`.
    pub(super) fn of(&self, index: usize) -> PageToken {
        debug_assert!(index < self.sent.len());
        self.sent.get(index).copied().unwrap_or_default()
    }

    /// The index of the sent directory with which a call with `token` starts.
    pub(super) fn resume_at(&self, token: PageToken) -> usize {
        if self.referenced.get(token.position) != Some(&token) {
            return 0;
        }
        self.sent.partition_point(|sent| sent.position < token.position)
    }
}

#[cfg(test)]
mod tests {
    use bbb_digest::Function;
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn tokens_round_trip_only_with_their_root(position: usize, fingerprint: u64) {
            let [root, other] = [b"a", b"b"].map(|bytes| Digest::of(Function::Sha1, bytes));
            let token = PageToken { position, fingerprint };
            prop_assert_eq!(PageToken::parse(root, &token.text(root)), Ok(Some(token)));
            prop_assert!(PageToken::parse(other, &token.text(root)).is_err());
        }
    }
}
