//! Unpacks an image into a folder for one use, without a node's cache, as `replay` needs it.

use std::{
    fs::File,
    path::{Path, PathBuf},
};

use bbb_sandbox::User;

use crate::{FlatTree, TreeError, TreeLimits, stager::user, tree::read_accounts};

/// Applies the packed `layers` to the new folder `root`, and resolves `dockerUser` there. Only the
/// disk limits the image's size. Blocks. Returns the user, and the image's `environment` with that
/// user's `HOME`.
///
/// # Errors
/// If a layer is broken, the disk is full, or the image lacks the user.
pub fn unpack_once(
    layers: &[PathBuf],
    root: &Path,
    docker_user: Option<&str>,
    environment: &[(String, String)],
) -> Result<(User, Vec<(String, String)>), TreeError> {
    let limits = TreeLimits { bytes: 1 << 50, entries: u32::MAX.into() };
    // `Ok` grants every request for space.
    let mut tree = FlatTree::create(root, limits, Ok)?;
    for layer in layers {
        tree.apply(File::open(layer)?)?;
    }
    tree.finish()?;
    let accounts = read_accounts(root)?;
    let user = user(docker_user, |spec| accounts.resolve(spec))
        .map_err(|invalid| TreeError::Broken(invalid.to_string()))?;
    Ok((user, accounts.environment(user.uid, environment)))
}
