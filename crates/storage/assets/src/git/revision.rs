//! The commit or branch that a git fetch gets, parsed from the qualifiers `vcs.commit` and
//! `vcs.branch`.

use bbb_reapi::Invalid;

use crate::Qualifiers;

/// The local ref that receives the fetched revision.
pub(super) const FETCHED_REF: &str = "refs/wanted/it";

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Revision {
    /// A full hexadecimal commit hash, optionally required to be on a branch.
    Commit { hash: String, branch: Option<String> },
    /// The tip of a branch.
    Branch(String),
    /// The remote's HEAD.
    Head,
}

impl Revision {
    /// Parses `vcs.commit` and `vcs.branch`.
    pub(super) fn of(qualifiers: &Qualifiers) -> Result<Self, Invalid> {
        let invalid =
            |name: &str, what: &str| Err(Invalid::new(format!("qualifiers[{name}]"), what));
        if qualifiers.integrity().is_some() {
            return invalid("checksum.sri", "applies to files, not repositories: use vcs.commit");
        }
        let branch = qualifiers.get("vcs.branch");
        let is_special = |c: char| c.is_ascii_control() || " ~^:?*[\\".contains(c);
        let is_name = |branch: &str| {
            !branch.is_empty() && !branch.contains(is_special) && !branch.contains("..")
        };
        if branch.is_some_and(|branch| !is_name(branch)) {
            return invalid("vcs.branch", "is not a valid branch name");
        }
        let branch = branch.map(str::to_owned);
        match (qualifiers.get("vcs.commit"), branch) {
            (Some(commit), branch) => {
                let is_hash = matches!(commit.len(), 40 | 64)
                    && commit.bytes().all(|byte| byte.is_ascii_hexdigit());
                if is_hash {
                    Ok(Self::Commit { hash: commit.to_ascii_lowercase(), branch })
                } else {
                    invalid("vcs.commit", "is not a full commit hash")
                }
            }
            (None, Some(branch)) => Ok(Self::Branch(branch)),
            (None, None) => Ok(Self::Head),
        }
    }

    /// The revision's name in the local repository.
    pub(super) fn name(&self) -> &str {
        match self {
            Self::Commit { hash, .. } => hash,
            Self::Branch(_) | Self::Head => FETCHED_REF,
        }
    }

    /// The refspecs to fetch. Without protocol version 2, a commit needs all branches and tags.
    pub(super) fn refspecs(&self, is_v2: bool) -> Vec<String> {
        match self {
            Self::Commit { hash, .. } if is_v2 => vec![format!("+{hash}:{FETCHED_REF}")],
            Self::Commit { .. } => {
                ["heads", "tags"].map(|refs| format!("+refs/{refs}/*:refs/{refs}/*")).into()
            }
            Self::Branch(branch) => vec![format!("+refs/heads/{branch}:{FETCHED_REF}")],
            Self::Head => vec![format!("+HEAD:{FETCHED_REF}")],
        }
    }

    /// The object format that the hash length implies.
    pub(super) fn object_format(&self) -> Option<&'static str> {
        match self {
            Self::Commit { hash, .. } if hash.len() == 64 => Some("sha256"),
            Self::Commit { .. } => Some("sha1"),
            Self::Branch(_) | Self::Head => None,
        }
    }

    /// Whether a failed fetch's stderr says that the revision does not exist. git's exit status
    /// does not distinguish causes, so this matches its `LC_ALL=C` messages.
    pub(super) fn is_reported_missing(&self, stderr: &str) -> bool {
        match self {
            // The rest is server-specific: git sends "upload-pack: not our ref HASH", JGit "want
            // HASH not valid".
            Self::Commit { hash, .. } => stderr.contains("remote error: ") && stderr.contains(hash),
            Self::Branch(_) | Self::Head => stderr.contains("couldn't find remote ref"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{AssetKind, AssetUri};

    fn of(pairs: &[(&str, &str)]) -> Result<Revision, Invalid> {
        let uris = [AssetUri::parse("uris", "https://a/x").unwrap()];
        let qualifiers = Qualifiers::parse(AssetKind::Directory, &uris, pairs.iter().copied());
        Revision::of(&qualifiers.unwrap())
    }

    #[test]
    fn accepts_only_full_hashes_and_valid_branch_names() {
        let sha1 = "0123456789".repeat(4);
        let sha256 = "89ABCDEF".repeat(8);
        let commit = |hash: &str, branch: Option<&str>| {
            let hash = hash.to_ascii_lowercase();
            let branch = branch.map(str::to_owned);
            Ok(Revision::Commit { hash, branch })
        };
        let both = [("vcs.commit", &*sha1), ("vcs.branch", "main")];
        assert_eq!(of(&both), commit(&sha1, Some("main")));
        assert_eq!(of(&[("vcs.commit", &sha256)]), commit(&sha256, None));
        assert_eq!(of(&[("vcs.branch", "a/b-c")]), Ok(Revision::Branch("a/b-c".to_owned())));
        assert_eq!(of(&[("directory", "a")]), Ok(Revision::Head));
        for commit in ["", "main", "0123abc", "--upload-pack=x", &sha1[1..], &"g".repeat(40)] {
            let field = of(&[("vcs.commit", commit)]).unwrap_err().field;
            assert_eq!(field, "qualifiers[vcs.commit]", "{commit}");
        }
        for branch in ["", "a:b", "a b", "a..b", "a^", "a*", "a\n", "a\\b"] {
            for pairs in [&[("vcs.branch", branch)][..], &[("vcs.branch", branch), both[0]]] {
                let field = of(pairs).unwrap_err().field;
                assert_eq!(field, "qualifiers[vcs.branch]", "{branch}");
            }
        }
    }
}
