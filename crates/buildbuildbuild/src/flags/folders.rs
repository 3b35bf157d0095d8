//! `--sandbox_folder`: folders of the host that actions see besides the system's.

use std::path::{Component, Path, PathBuf};

use super::refusal::Refusal;

const FLAG: &str = "sandbox_folder";

/// Paths that the sandbox mounts over.
const PRIVATE: [&str; 5] = ["/proc", "/dev", "/sys", "/tmp", "/build"];

/// Validates and deduplicates the folders, preserving their order.
///
/// # Errors
/// If a folder is missing, would be hidden by a sandbox mount, or would expose the store.
pub(super) fn parse(texts: &[String], cache_dir: &Path) -> Result<Vec<PathBuf>, Refusal> {
    let mut folders = Vec::new();
    for text in texts {
        let folder =
            folder(text, cache_dir).map_err(|advice| Refusal::value(FLAG, text, advice))?;
        if !folders.contains(&folder) {
            folders.push(folder);
        }
    }
    Ok(folders)
}

fn folder(text: &str, cache_dir: &Path) -> Result<PathBuf, String> {
    let path = Path::new(text);
    let is_plain = |part| matches!(part, Component::RootDir | Component::Normal(_));
    if !path.is_absolute() || !path.components().all(is_plain) {
        return Err("use an absolute path without '..'".to_owned());
    }
    // Normalize repeated and trailing slashes.
    let path: PathBuf = path.components().collect();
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
    if let Some(own) = PRIVATE.iter().find(|own| path.starts_with(own) || shown.starts_with(own)) {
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
