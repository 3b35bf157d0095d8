//! Makes git trust the same CA certificates as this process: those in `SSL_CERT_FILE` and
//! `SSL_CERT_DIR`, if set.

use std::{
    env,
    ffi::OsString,
    fs::{self, File},
    io::{self, Read as _, Write as _},
    path::{Path, PathBuf},
};

/// The bundle is truncated at this size. A system bundle is about 200 KiB.
const MAX_BYTES: u64 = 16 << 20;

/// Concatenates the certificates of both variables into one file for git. Returns false if neither
/// is set, in which case git uses the system's.
pub(super) fn write_trusted(into: &Path) -> io::Result<bool> {
    write(&env::var_os("SSL_CERT_FILE"), &env::var_os("SSL_CERT_DIR"), into)
}

fn write(file: &Option<OsString>, folders: &Option<OsString>, into: &Path) -> io::Result<bool> {
    if file.is_none() && folders.is_none() {
        return Ok(false);
    }
    let mut paths: Vec<PathBuf> = file.iter().map(PathBuf::from).collect();
    let folders = folders.iter().flat_map(env::split_paths);
    for folder in folders.filter(|folder| !folder.as_os_str().is_empty()) {
        let entries = fs::read_dir(folder)?.map(|entry| Ok(entry?.path()));
        paths.extend(entries.collect::<io::Result<Vec<_>>>()?);
    }
    let mut all = File::create(into)?;
    let mut left = MAX_BYTES;
    // Skip directories and dangling links, as this crate's HTTP client does.
    for path in paths.iter().filter(|path| path.is_file()) {
        left -= io::copy(&mut File::open(path)?.take(left), &mut all)?;
        all.write_all(b"\n")?;
    }
    Ok(true)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bundles_exactly_the_configured_certificates() {
        let folder = tempfile::tempdir().unwrap();
        let at = |name: &str| folder.path().join(name);
        for (name, text) in [("file", "one"), ("a/x", "two\n"), ("b/y", "three")] {
            fs::create_dir_all(at(name).parent().unwrap()).unwrap();
            fs::write(at(name), text).unwrap();
        }
        std::os::unix::fs::symlink("nowhere", at("a/dangling")).unwrap();
        let both = Some(env::join_paths([at("a"), PathBuf::new(), at("b")]).unwrap());
        let written = |file: &Option<OsString>, folders: &Option<OsString>| {
            let is_written = write(file, folders, &at("into")).unwrap();
            is_written.then(|| fs::read_to_string(at("into")).unwrap())
        };
        assert_eq!(written(&None, &None), None);
        let file = Some(at("file").into_os_string());
        assert_eq!(written(&file, &None).unwrap(), "one\n");
        assert_eq!(written(&file, &both).unwrap(), "one\ntwo\n\nthree\n");
        assert_eq!(written(&None, &both).unwrap(), "two\n\nthree\n");
        assert!(write(&None, &Some(at("none").into_os_string()), &at("into")).is_err());
    }
}
