//! Validates the extra mounts of the sandbox: read-only host folders (`--sandbox_folder`,
//! `--image_folder`) and caches that outlive an action (`--sandbox_cache`).

use std::path::{Component, Path, PathBuf};

use bbb_sandbox::{DEFAULT_MOUNT_POINT, SYSTEM_FOLDERS, UNIQUE_MOUNT_POINT, is_valid_mount_point};

use super::{error::FlagError, raw::Flags};

/// Paths that the sandbox mounts over.
const SANDBOX_MOUNTS: [&str; 6] =
    ["/proc", "/dev", "/sys", "/tmp", DEFAULT_MOUNT_POINT, UNIQUE_MOUNT_POINT];

/// The extra mounts, as absolute paths without duplicates.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct FolderFlags {
    /// Folders of the host that actions without an image see, read-only.
    pub shown: Vec<PathBuf>,
    /// The subset of `shown` that actions in container images see too.
    pub in_images: Vec<PathBuf>,
    /// Paths in the sandbox whose files stay for later actions.
    pub caches: Vec<PathBuf>,
}

impl FolderFlags {
    /// Refuses a folder that is missing, would be hidden by a sandbox mount, or would expose the
    /// store.
    pub(super) fn parse(flags: &Flags, cache_dir: &Path) -> Result<Self, FlagError> {
        let of_host = |text: &str, _: &[PathBuf]| parse_host_folder(text, cache_dir);
        let in_images = parse_each("image_folder", &flags.image_folder, of_host)?;
        let mut shown = parse_each("sandbox_folder", &flags.sandbox_folder, of_host)?;
        shown.retain(|folder| !in_images.contains(folder));
        shown.extend(in_images.iter().cloned());
        let caches = parse_each("sandbox_cache", &flags.sandbox_cache, |text, earlier| {
            parse_cache_path(text, earlier, &shown)
        })?;
        Ok(Self { shown, in_images, caches })
    }
}

/// Keeps the order. `parse` also gets the paths before its own.
fn parse_each(
    flag: &'static str,
    texts: &[String],
    parse: impl Fn(&str, &[PathBuf]) -> Result<PathBuf, String>,
) -> Result<Vec<PathBuf>, FlagError> {
    let mut paths = Vec::new();
    for text in texts {
        let path = parse(text, &paths).map_err(|advice| FlagError::value(flag, text, advice))?;
        if !paths.contains(&path) {
            paths.push(path);
        }
    }
    Ok(paths)
}

fn parse_cache_path(
    text: &str,
    other_caches: &[PathBuf],
    shown: &[PathBuf],
) -> Result<PathBuf, String> {
    let path = absolute(text.trim())?;
    let is_in_exec_root =
        [DEFAULT_MOUNT_POINT, UNIQUE_MOUNT_POINT].iter().any(|it| path.starts_with(it));
    if is_in_exec_root || !is_valid_mount_point(&path) {
        return Err(
            "each action has its own folder there: use a path like /tmp/NAME or /var/cache/NAME"
                .into(),
        );
    }
    let of_host = || SYSTEM_FOLDERS.iter().map(Path::new).chain(shown.iter().map(PathBuf::as_path));
    if let Some(hidden) =
        of_host().chain(["/tmp", "/var/tmp"].map(Path::new)).find(|it| it.starts_with(&path))
    {
        return Err(format!("would hide {}", hidden.display()));
    }
    if let Some(parent) = of_host().find(|it| path.starts_with(it) && !path.is_dir()) {
        return Err(format!(
            "actions see the host's {}, so create an empty folder there",
            parent.display()
        ));
    }
    // One cache must not be inside another. An equal path is only a repetition.
    match other_caches.iter().find(|other| other.starts_with(&path) != path.starts_with(other)) {
        Some(other) => Err(format!("overlaps with {}", other.display())),
        None => Ok(path),
    }
}

fn absolute(text: &str) -> Result<PathBuf, String> {
    let path = Path::new(text);
    let is_plain = |part| matches!(part, Component::RootDir | Component::Normal(_));
    if !path.is_absolute() || !path.components().all(is_plain) {
        return Err("use an absolute path without '..'".to_owned());
    }
    // Normalize repeated and trailing slashes.
    Ok(path.components().collect())
}

fn parse_host_folder(text: &str, cache_dir: &Path) -> Result<PathBuf, String> {
    let path = absolute(text)?;
    if path == Path::new("/") {
        return Err(
            "would expose the whole machine: name only the folders that actions need".to_owned()
        );
    }
    let found = path.symlink_metadata().map_err(|error| format!("cannot be accessed: {error}"))?;
    if found.is_symlink() {
        return Err("is a symlink: use its target".to_owned());
    }
    if !found.is_dir() {
        return Err("is not a folder".to_owned());
    }
    let real = |path: &Path| std::fs::canonicalize(path).unwrap_or_else(|_| path.to_owned());
    let shown = real(&path);
    let cache = real(cache_dir);
    if let Some(own) =
        SANDBOX_MOUNTS.iter().find(|own| path.starts_with(own) || shown.starts_with(own))
    {
        return Err(format!("actions have a {own} of their own, which would hide it"));
    }
    if shown.starts_with(&cache) || cache.starts_with(&shown) {
        return Err(format!("would expose the store in {} (--cache_dir)", cache_dir.display()));
    }
    Ok(path)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(texts: &[String], cache_dir: &Path) -> Result<Vec<PathBuf>, FlagError> {
        let flags = Flags {
            sandbox_folder: texts.to_vec(),
            ..Flags::of(crate::Sources::default()).unwrap()
        };
        Ok(FolderFlags::parse(&flags, cache_dir)?.shown)
    }

    #[test]
    fn a_cache_hides_nothing_and_can_be_mounted() {
        let check = |text| parse_cache_path(text, &["/tmp/a/b".into()], &["/nix/store".into()]);
        for text in ["/tmp/zig-cache/", " /var/cache/pants", "/tmp/a/b", "/usr/share"] {
            assert_eq!(check(text), Ok(text.trim().into()));
        }
        for (text, advice) in [
            ("~/.cache", "use an absolute path"),
            ("/build/.cache", "its own folder"),
            ("/dev/shm/x", "its own folder"),
            ("/tmp", "would hide /tmp"),
            ("/nix", "would hide /nix/store"),
            ("/usr/absent", "create an empty folder"),
            ("/tmp/a", "overlaps with /tmp/a/b"),
            ("/tmp/a/b/c", "overlaps with /tmp/a/b"),
        ] {
            assert!(check(text).unwrap_err().contains(advice), "{text}");
        }
    }

    fn refusal_text(text: &str, cache_dir: &Path) -> String {
        parse(&[text.to_owned()], cache_dir).unwrap_err().to_string()
    }

    #[test]
    fn folders_are_normalized_and_deduplicated() {
        let texts = ["/usr/share", "/usr//share/", "/usr/lib"].map(str::to_owned);
        let folders = parse(&texts, Path::new("/nowhere/cache")).unwrap();
        assert_eq!(folders, ["/usr/share", "/usr/lib"].map(PathBuf::from));
    }

    #[test]
    fn rejects_non_folders_and_hidden_paths() {
        let cache = Path::new("/nowhere/cache");
        for (text, advice) in [
            ("usr/share", "use an absolute path"),
            ("", "use an absolute path"),
            ("/usr/../etc", "without '..'"),
            ("/", "would expose the whole machine"),
            ("/nowhere", "cannot be accessed"),
            ("/etc/passwd", "is not a folder"),
            ("/proc/sys", "a /proc of their own"),
            ("/dev", "a /dev of their own"),
        ] {
            let refusal_text = refusal_text(text, cache);
            assert!(
                refusal_text.starts_with(&format!("--sandbox_folder={text}: ")),
                "{refusal_text}"
            );
            assert!(refusal_text.contains(advice), "{refusal_text}");
        }
    }

    #[test]
    fn the_store_is_never_exposed() {
        // Folders under /tmp are always rejected, and the checkout may be there too.
        let base = tempfile::tempdir_in("/var/tmp").unwrap();
        let cache = base.path().join("cache");
        let other = base.path().join("cached");
        let below = cache.join("below");
        let link = base.path().join("link");
        std::fs::create_dir_all(&below).unwrap();
        std::fs::create_dir(&other).unwrap();
        std::os::unix::fs::symlink(&cache, &link).unwrap();
        for folder in [base.path(), &cache, &below, &link.join("below")] {
            let refusal_text = refusal_text(folder.to_str().unwrap(), &cache);
            assert!(refusal_text.contains("would expose the store"), "{refusal_text}");
        }
        assert!(refusal_text(link.to_str().unwrap(), &cache).contains("is a symlink"));
        // The store is also recognized through a symlink.
        assert!(refusal_text(cache.to_str().unwrap(), &link).contains("would expose the store"));
        let shown = [other.to_str().unwrap().to_owned()];
        assert_eq!(parse(&shown, &cache).unwrap(), [other]);
    }
}
