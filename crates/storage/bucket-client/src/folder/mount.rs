//! Warns at startup if a `file://` bucket is on an NFS mount with options under which nodes may not
//! see each other's writes. See nfs(5).

use std::{fs, path::Path};

/// Logs a warning for each unsafe option of the mount that holds `folder`.
pub(super) fn warn_about_options(folder: &Path) {
    let (Ok(folder), Ok(mounts)) = (folder.canonicalize(), fs::read("/proc/self/mounts")) else {
        return;
    };
    for advice in advice(&String::from_utf8_lossy(&mounts), &folder) {
        tracing::warn!(
            id = "unsafe_nfs_options", folder = %folder.display(),
            "Unsafe NFS mount options for the bucket: {advice}"
        );
    }
}

fn advice(mounts: &str, folder: &Path) -> Vec<&'static str> {
    let Some(options) = nfs_options(mounts, folder) else { return Vec::new() };
    let has_any = |names: &[&str]| options.split(',').any(|option| names.contains(&option));
    let mut advice = Vec::new();
    if !has_any(&["lookupcache=pos", "lookupcache=positive", "lookupcache=none"]) {
        advice.push("add lookupcache=positive, or blobs that other nodes wrote can seem missing for a minute");
    }
    if has_any(&["nocto"]) {
        advice.push("remove nocto, or this node can read replaced results and outdated ages");
    }
    if has_any(&["soft", "softerr"]) {
        advice.push("use hard, or a write or delete that timed out can still take effect later");
    }
    advice
}

/// The options of the mount that holds `folder`, if it is NFS. `mounts` has the format of fstab(5).
pub(crate) fn nfs_options<'a>(mounts: &'a str, folder: &Path) -> Option<&'a str> {
    // The depth, file system type and options of each mount that contains `folder`.
    let above = mounts.lines().filter_map(|line| {
        let mut fields = line.split(' ').skip(1);
        let point = unescape(fields.next()?);
        let depth = Path::new(&point).components().count();
        folder.starts_with(&point).then_some((depth, fields.next()?, fields.next()?))
    });
    // Of several mounts at one point the last is on top, and `max_by_key` returns the last.
    let (_, file_system, options) = above.max_by_key(|(depth, ..)| *depth)?;
    matches!(file_system, "nfs" | "nfs4").then_some(options)
}

fn unescape(field: &str) -> String {
    field.replace(r"\040", " ").replace(r"\011", "\t").replace(r"\012", "\n").replace(r"\134", r"\")
}

#[cfg(test)]
mod tests {
    use super::*;

    const MOUNTS: &str = r"/dev/sda1 / ext4 rw,relatime 0 0
systemd-1 /mnt/default autofs rw,direct 0 0
nas:/a /mnt/default nfs4 rw,vers=4.2,hard,proto=tcp,local_lock=none 0 0
tmpfs /mnt/default/local tmpfs rw 0 0
nas:/b /mnt/good nfs4 rw,vers=4.1,hard,lookupcache=pos 0 0
nas:/c /mnt/my\040share nfs rw,vers=3,soft,nocto,lookupcache=none 0 0
truncated /mnt";

    #[test]
    fn advises_on_the_mount_that_holds_the_folder() {
        for (folder, expected) in [
            ("/mnt/default/bucket", &["add lookupcache=positive"][..]),
            ("/mnt/my share", &["remove nocto", "use hard"]),
            ("/mnt/good/bucket", &[]),
            ("/mnt/default/local/bucket", &[]),
            ("/mnt/default2", &[]),
        ] {
            let advice = advice(MOUNTS, Path::new(folder));
            let advice: Vec<_> = advice.iter().filter_map(|text| text.split(',').next()).collect();
            assert_eq!(advice, expected, "{folder}");
        }
    }
}
