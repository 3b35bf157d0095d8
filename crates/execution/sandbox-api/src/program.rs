//! Resolves a command's program through `PATH`, as `execvp(3)` and a shell do. Both sandboxes use
//! it, so that they find the same program and fail with the same exit codes.

use std::ffi::{CStr, CString, OsStr, OsString};
use std::fs::File;
use std::io::{self, Read as _};
use std::os::unix::ffi::OsStrExt as _;

/// Exit code for a program that was not found.
pub const NOT_FOUND: i32 = 127;
/// Exit code for a program that was found but could not be run.
pub const NOT_RUN: i32 = 126;

/// Whether the file's first line has no NUL byte. A binary for another platform must fail with
/// "exec format error", not with a shell's syntax errors.
pub fn is_text(program: &CStr) -> bool {
    let mut start = [0; 128];
    File::open(OsStr::from_bytes(program.to_bytes()))
        .and_then(|mut file| file.read(&mut start))
        .is_ok_and(|read| {
            start[..read].iter().take_while(|byte| **byte != b'\n').all(|byte| *byte != 0)
        })
}

/// The paths to try: `name` itself if it has a slash, otherwise `name` in each `PATH` entry.
pub fn candidates(name: &OsStr, environment: &[(OsString, OsString)]) -> io::Result<Vec<CString>> {
    if name.as_bytes().contains(&b'/') {
        return Ok(vec![CString::new(name.as_bytes())?]);
    }
    let path = environment
        .iter()
        .rev()
        .find(|(name, _)| name == "PATH")
        .map(|(_, value)| value.as_os_str());
    let path = path.unwrap_or_default();
    let join = |folder: &[u8]| {
        // As in a shell, an empty entry means the working directory.
        let folder = if folder.is_empty() { b"." } else { folder };
        Ok(CString::new([folder, b"/", name.as_bytes()].concat())?)
    };
    let mut candidates =
        path.as_bytes().split(|byte| *byte == b':').map(join).collect::<io::Result<Vec<_>>>()?;
    // An empty name would find the folder itself.
    if name.is_empty() {
        candidates.clear();
    }
    Ok(candidates)
}
