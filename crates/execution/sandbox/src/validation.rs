//! Validates a [`Request`] before it goes to the launcher: its paths must lie in the configured
//! folders, and the sandbox must offer the features that it asks for.

use std::fs;
use std::path::{Path, PathBuf};

use crate::{Config, Error, ExecRoot, Mode, Network, Request, SandboxFeatures, Staging, User};
use crate::{is_normal_path, is_valid_mount_point};

/// Rejects malformed requests and paths outside the configured folders.
pub(crate) fn validate(request: &Request, mode: Mode, folders: &[PathBuf]) -> Result<(), Error> {
    let invalid = |reason: String| Err(Error::Invalid(reason));
    request.check_command()?;
    if !is_valid_mount_point(&request.mount_point) {
        return invalid(format!("exec root cannot be at {}", request.mount_point.display()));
    }
    let mut paths = vec![&request.temporary, &request.stdout, &request.stderr];
    paths.extend(request.image.iter().flat_map(|image| [&image.files, &image.upper, &image.work]));
    paths.extend(request.caches.iter().map(|cache| &cache.folder));
    match &request.root {
        ExecRoot::Plain(folder) => paths.push(folder),
        ExecRoot::Overlay { .. } if mode == Mode::None => {
            return invalid("overlays require namespaces".into());
        }
        ExecRoot::Overlay { lowers, .. } if lowers.is_empty() => {
            return invalid("the exec root has no lower layer".into());
        }
        ExecRoot::Overlay { lowers, upper, work } => {
            paths.extend([upper, work]);
            paths.extend(lowers);
        }
    }
    for path in paths {
        if !is_normal_path(path, /* is_absolute */ true)
            || !folders.iter().any(|folder| path.starts_with(folder))
        {
            return invalid(format!("{} is not in a folder of the sandbox", path.display()));
        }
    }
    Ok(())
}

/// Rejects a request for something that this sandbox does not offer.
pub(crate) fn validate_features(
    request: &Request,
    features: &SandboxFeatures,
    config: &Config,
) -> Result<(), Error> {
    let invalid = |reason: &str| Err(Error::Invalid(reason.into()));
    if request.network != Network::Loopback && config.forbids_network {
        return invalid("the host's network is forbidden");
    }
    if request.network == Network::Host && config.containers {
        return invalid("containers require a network namespace");
    }
    if request.network == Network::Internet && config.containers {
        return invalid("a command that runs containers could remove its firewall");
    }
    if request.top_layer.is_some() && matches!(request.root, ExecRoot::Plain(_)) {
        return invalid("a top layer requires an overlay");
    }
    if request.image.is_some() && features.staging != Staging::Overlay {
        return invalid("images require overlays");
    }
    if request.image.is_some() && request.mount_point == Path::new("/") {
        return invalid("the image and the exec root cannot both be at /");
    }
    if request.user != User::DEFAULT && features.mode == Mode::None {
        return invalid("another user requires namespaces");
    }
    if (request.network.is_bridged() || !request.caches.is_empty()) && features.mode == Mode::None {
        return invalid("bridges and caches require namespaces");
    }
    let image_folders = config.image_folders.iter().filter(|_| request.image.is_some());
    let mut points = request.caches.iter().map(|cache| &cache.point).chain(image_folders);
    let root = &request.mount_point;
    if let Some(point) = points.find(|it| it.starts_with(root) || root.starts_with(it)) {
        let [root, point] = [root, point].map(|path| path.display());
        return invalid(&format!(
            "exec root cannot be at {root}: the worker mounts a folder at {point}"
        ));
    }
    match request.devices.iter().find(|device| !config.devices.contains(device)) {
        Some(device) => invalid(&format!("{} is no device of the sandbox", device.display())),
        None => Ok(()),
    }
}

/// Whether `point` would have to be created inside a read-only system folder.
pub(crate) fn is_in_read_only_folder(point: &Path, system_folders: &[PathBuf]) -> bool {
    let mut folders = system_folders.iter().filter(|folder| point.starts_with(folder));
    folders.any(|folder| fs::symlink_metadata(folder).is_ok())
        && !fs::metadata(point).is_ok_and(|found| found.is_dir())
}
