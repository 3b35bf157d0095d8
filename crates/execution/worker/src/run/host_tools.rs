//! A fingerprint of the programs, libraries and headers in the host's `/usr`.
//!
//! An action without an image uses these tools, but they are in no cache key, so the fingerprint
//! shows when workers differ. Machines with the same packages have the same fingerprint. Computing
//! it reads no file contents and only the listed folders, so it takes milliseconds.

use std::{
    fs,
    os::unix::{ffi::OsStrExt as _, fs::MetadataExt as _},
    path::Path,
};

use bbb_digest::{Digest, Function};

/// Folders below `/usr`, and whether their files come from packages, which give them the same time
/// on every machine.
const FOLDERS: [(&str, bool); 6] = [
    ("bin", true),
    ("include", true),
    ("lib64", true),
    ("lib/aarch64-linux-gnu", true),
    ("lib/x86_64-linux-gnu", true),
    ("local/bin", false),
];

/// Our own binaries are left out, because they differ between nodes during every upgrade.
const OWN_PROGRAMS: [&str; 2] = ["bbb", "buildbuildbuild"];

/// The fingerprint of the tools below `usr`, as 12 hexadecimal digits. Blocks.
pub fn host_tools(usr: &Path) -> String {
    let mut lines = Vec::new();
    for (folder, is_packaged) in FOLDERS {
        for entry in fs::read_dir(usr.join(folder)).into_iter().flatten().flatten() {
            let name = entry.file_name();
            let Ok(metadata) = entry.metadata() else { continue };
            if metadata.is_dir() || OWN_PROGRAMS.iter().any(|own| name == *own) {
                continue;
            }
            let version = if metadata.is_symlink() {
                fs::read_link(entry.path()).unwrap_or_default().into_os_string()
            } else {
                format!("{} {}", metadata.len(), if is_packaged { metadata.mtime() } else { 0 })
                    .into()
            };
            lines.push([folder.as_bytes(), name.as_bytes(), version.as_bytes(), b""].join(&0));
        }
    }
    lines.sort_unstable();
    let digest = Digest::of(Function::Sha256, &lines.concat());
    digest.hash()[..6].iter().map(|byte| format!("{byte:02x}")).collect()
}

#[cfg(test)]
mod tests {
    use std::{fs::File, os::unix::fs::symlink, time::SystemTime};

    use super::*;

    fn machine(compiler: &str, default: &str, node: &str) -> String {
        let usr = tempfile::tempdir().unwrap();
        let bin = usr.path().join("bin");
        fs::create_dir(&bin).unwrap();
        for (name, content) in [("gcc", compiler), ("buildbuildbuild", node)] {
            fs::write(bin.join(name), content).unwrap();
            File::open(bin.join(name)).unwrap().set_modified(SystemTime::UNIX_EPOCH).unwrap();
        }
        symlink(default, bin.join("cc")).unwrap();
        host_tools(usr.path())
    }

    #[test]
    fn follows_the_tools_but_not_the_node_itself() {
        let first = machine("12", "gcc", "1");
        assert_eq!(machine("12", "gcc", "1.1"), first);
        assert_ne!(machine("12.1", "gcc", "1"), first);
        assert_ne!(machine("12", "clang", "1"), first);
    }
}
