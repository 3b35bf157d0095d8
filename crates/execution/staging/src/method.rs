//! The methods for staging inputs, which a worker tests once at its start. Best first:
//!
//! - *Overlays* let actions share staged trees, which they cannot modify.
//! - *Reflinks* are copy-on-write clones of the store's files in a plain folder.
//! - *Hard links* in a plain folder expose the store's own files. They are used only if the action
//!   does not own the files and the sandbox's self-test could neither write nor chmod one. Inputs
//!   are then read-only, unlike in a local build, so the operator must opt in.
//! - *Copies* work everywhere, at a cost proportional to the tree's size.

use std::{
    fmt,
    fs::{self, File},
    io,
    path::Path,
};

use bbb_sandbox_api::SandboxFeatures;

use crate::{os, tree_writer::TreeWriter};

/// A method for staging inputs into an exec root.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum StagingMethod {
    /// A plain folder of copies.
    Copies,
    /// A plain folder of hard links to the store's files.
    HardLinks,
    /// A plain folder of copies that share their blocks with the store's files.
    Reflinks,
    /// An overlay above shared copies.
    Overlays,
}

/// The best available staging method, and why better ones are unavailable.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StagingChoice {
    best: StagingMethod,
    /// Each better method, with the reason why it is unavailable.
    refused: Vec<(StagingMethod, String)>,
    link_owner: Option<u32>,
}

impl StagingChoice {
    #[cfg(test)]
    pub(crate) const OVERLAYS: Self =
        Self { best: StagingMethod::Overlays, refused: Vec::new(), link_owner: None };

    #[cfg(test)]
    pub(crate) const COPIES: Self =
        Self { best: StagingMethod::Copies, refused: Vec::new(), link_owner: None };

    /// Tests `folder` and combines the result with the sandbox's `features`. Blocks briefly.
    pub fn find(folder: &Path, features: &SandboxFeatures, allows_hard_links: bool) -> Self {
        let mut features = features.clone();
        if features.input_owner.is_ok() && !allows_hard_links {
            features.input_owner =
                Err("they make inputs read-only; --hard_link_inputs allows that".to_owned());
        }
        if features.overlay_refused.is_none()
            && let Err(error) = try_whiteout(folder)
        {
            features.overlay_refused = Some(format!("cannot create a whiteout: {error}"));
        }
        let reflinks = try_reflink(folder).map_err(|error| error.to_string());
        Self::of(&features, reflinks)
    }

    fn of(features: &SandboxFeatures, reflinks: Result<(), String>) -> Self {
        let overlays = match &features.overlay_refused {
            None => Ok(()),
            Some(reason) => Err(reason.clone()),
        };
        let input_owner = features.input_owner.clone();
        let tried = [
            (StagingMethod::Overlays, overlays),
            (StagingMethod::Reflinks, reflinks),
            (StagingMethod::HardLinks, input_owner.as_ref().map(drop).map_err(String::clone)),
        ];
        let mut refused = Vec::new();
        let mut best = StagingMethod::Copies;
        for (method, availability) in tried {
            match availability {
                Ok(()) => {
                    best = method;
                    break;
                }
                Err(reason) => refused.push((method, reason)),
            }
        }
        let link_owner = input_owner.ok().filter(|_| best == StagingMethod::HardLinks);
        Self { best, refused, link_owner }
    }

    /// The best available method.
    pub fn best(&self) -> StagingMethod {
        self.best
    }

    /// Set if inputs are hard links: the user that must own them.
    pub(crate) fn link_owner(&self) -> Option<u32> {
        self.link_owner
    }
}

impl fmt::Display for StagingChoice {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self.best {
            StagingMethod::Overlays => "inputs are overlays on shared copies for compilers, and plain folders for other commands",
            StagingMethod::Reflinks => "inputs are copies that share their blocks with the store",
            StagingMethod::HardLinks => "inputs are hard links to files that actions cannot change",
            StagingMethod::Copies => "inputs are copies",
        })?;
        for (method, reason) in &self.refused {
            let what = match method {
                StagingMethod::Overlays => "overlays",
                StagingMethod::Reflinks => "reflinks",
                StagingMethod::HardLinks => "hard links",
                StagingMethod::Copies => "copies",
            };
            write!(f, "; no {what}: {reason}")?;
        }
        Ok(())
    }
}

fn try_whiteout(folder: &Path) -> io::Result<()> {
    const NAME: &str = "whiteout-trial";
    // A crash may have left one.
    let _ = fs::remove_file(folder.join(NAME));
    TreeWriter::open(folder)?.make_whiteout("", NAME.as_bytes())?;
    let _ = fs::remove_file(folder.join(NAME));
    Ok(())
}

/// Checks for reflink support with two temporary files.
fn try_reflink(folder: &Path) -> io::Result<()> {
    let content = [b'r'; 4096];
    let [from, to] = ["reflink-trial-from", "reflink-trial-to"].map(|name| folder.join(name));
    let tried = fs::write(&from, content).and_then(|()| {
        let from = File::open(&from)?;
        if os::CLONES_BY_NAME {
            os::clone_at(&from, rustix::fs::CWD, &to)?;
        } else {
            os::reflink(&from, &File::create_new(&to)?)?;
        }
        if fs::read(&to)? == content {
            Ok(())
        } else {
            Err(io::Error::other("the copy differs from its source"))
        }
    });
    for path in [from, to] {
        // Leftovers are removed at the next start.
        let _ = fs::remove_file(path);
    }
    tried
}

#[cfg(test)]
mod tests {
    use bbb_sandbox_api::{Capabilities, Enforced, Enforcement, HostUser, Mode, Staging};

    use super::*;

    fn features(
        overlay: Result<(), &str>,
        input_owner: Result<u32, &str>,
        action_user: HostUser,
    ) -> SandboxFeatures {
        let not = Enforced::Not;
        SandboxFeatures {
            mode: Mode::Namespaces,
            capabilities: Capabilities::ALL,
            staging: if overlay.is_ok() { Staging::Overlay } else { Staging::Plain },
            overlay_refused: overlay.err().map(str::to_owned),
            input_owner: input_owner.map_err(str::to_owned),
            action_user,
            limits: Enforcement { memory: not, processes: not, cpu: not },
            cgroup_version: None,
            forbids_network: false,
            notes: Vec::new(),
        }
    }

    /// The choice on a machine with these abilities. An `Err` holds the reason why one is lacking.
    /// `input_owner` is the UID that can own hard-linked inputs; actions run as UID 7.
    fn staging_choice(
        overlay: Result<(), &str>,
        reflinks: bool,
        input_owner: Result<u32, &str>,
    ) -> StagingChoice {
        let reflinks = if reflinks { Ok(()) } else { Err("not this file system".to_owned()) };
        StagingChoice::of(&features(overlay, input_owner, HostUser::Unprivileged(7)), reflinks)
    }

    #[test]
    fn picks_best_method_and_explains_unavailable_ones() {
        let no = Err("too old");
        let yes = Ok(8);
        let own_files = Err("it owns them");
        // Each case: the choice, its best method, the owner of linked files, and the reasons in its
        // text.
        let cases = [
            (staging_choice(Ok(()), true, own_files), StagingMethod::Overlays, None, ""),
            (
                staging_choice(no, true, yes),
                StagingMethod::Reflinks,
                None,
                "; no overlays: too old",
            ),
            (
                staging_choice(no, false, yes),
                StagingMethod::HardLinks,
                Some(8),
                "; no overlays: too old; no reflinks: not this file system",
            ),
            (
                staging_choice(no, false, own_files),
                StagingMethod::Copies,
                None,
                "; no overlays: too old; no reflinks: not this file system; no hard links: it owns them",
            ),
        ];
        for (staging_choice, best, owner, reasons) in cases {
            assert_eq!((staging_choice.best(), staging_choice.link_owner()), (best, owner));
            let line = staging_choice.to_string();
            assert_eq!(
                line.split_once(';').map_or("", |(_, reasons)| reasons),
                reasons.trim_start_matches(';')
            );
        }
    }

    #[test]
    fn reflink_probe_leaves_no_files() {
        let folder = tempfile::tempdir().unwrap();
        let first = try_reflink(folder.path());
        assert_eq!(first.is_ok(), try_reflink(folder.path()).is_ok(), "{first:?}");
        assert_eq!(fs::read_dir(folder.path()).unwrap().count(), 0);
        assert!(try_reflink(&folder.path().join("none")).is_err());
    }
}
