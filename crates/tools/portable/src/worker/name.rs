//! The name of a worker: which names are valid, and the default.

use std::{fs, path::Path};

use bbb_client::boot_id;

const MAX_NAME_BYTES: usize = 100;

/// The file in `--cache_dir` with the suffix of the default name, and on a second line the boot id
/// for which it was chosen.
const SUFFIX_FILE: &str = "worker_name_suffix";

/// How much of the host name the default name has.
const MAX_HOST_CHARS: usize = 63;

pub(super) fn parse(text: &str) -> Result<String, String> {
    if (1..=MAX_NAME_BYTES).contains(&text.len()) && text.chars().all(is_name_char) {
        return Ok(text.to_owned());
    }
    Err(format!("use up to {MAX_NAME_BYTES} letters, digits, -, _ and ."))
}

/// The host name with a random suffix, which `cache_dir` remembers until the next boot. Clones of a
/// virtual machine can have the same disk, host name and hardware id, so only the boot id tells
/// them apart.
pub(super) fn default_name(cache_dir: &Path) -> String {
    let system = rustix::system::uname();
    let host = system.nodename().to_string_lossy();
    let host = host.split('.').next().unwrap_or_default().chars();
    let host: String = host.filter(|c| is_name_char(*c)).take(MAX_HOST_CHARS).collect();
    let path = cache_dir.join(SUFFIX_FILE);
    let name = |suffix: &str| format!("{host}-{suffix}");
    let boot_line = format!("\n{}", boot_id());
    if let Some(suffix) = fs::read_to_string(&path).unwrap_or_default().strip_suffix(&boot_line)
        && let Ok(name) = parse(&name(suffix))
    {
        return name;
    }
    let suffix = format!("{:06x}", bbb_sync::random() & 0xff_ffff);
    if let Err(error) = fs::write(path, format!("{suffix}{boot_line}")) {
        tracing::info!(%error, "Failed to store the worker's name; the next start chooses another");
    }
    name(&suffix)
}

fn is_name_char(c: char) -> bool {
    c.is_ascii_alphanumeric() || "-_.".contains(c)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_lasts_through_a_restart_but_not_into_a_clone_of_the_disk() {
        let folder = tempfile::tempdir().unwrap();
        let first = default_name(folder.path());
        assert_eq!(default_name(folder.path()), first);
        let file = folder.path().join(SUFFIX_FILE);
        fs::write(&file, fs::read_to_string(&file).unwrap().replace(&boot_id(), "another"))
            .unwrap();
        assert_ne!(default_name(folder.path()), first);
    }
}
