//! Tests of `unpack` that hold for every format, and the helpers of the tar and zip tests.

mod make;
mod real_tools;
mod sparse_files;
mod tar_archives;
mod zip_archives;

use std::assert_matches;
use std::io::{self, Cursor, Read, Seek};

use super::*;

/// A sink that records one line per entry. `*` marks an executable, `==` a hard link and `->` a
/// symlink.
#[derive(Debug, Default, PartialEq, Eq)]
struct Recorder(Vec<String>);

impl Sink for Recorder {
    fn directory(&mut self, path: &EntryPath) -> io::Result<()> {
        self.0.push(format!("{path}/"));
        Ok(())
    }

    fn file(
        &mut self,
        path: &EntryPath,
        executable: bool,
        content: &mut dyn Read,
    ) -> io::Result<()> {
        let mut bytes = Vec::new();
        content.read_to_end(&mut bytes)?;
        let star = if executable { "*" } else { "" };
        let text = match bytes.len() {
            0..40 => String::from_utf8_lossy(&bytes).into_owned(),
            long => format!("{long} bytes"),
        };
        self.0.push(format!("{path}{star} = {text}"));
        Ok(())
    }

    fn link(&mut self, path: &EntryPath, to: &EntryPath) -> io::Result<()> {
        self.0.push(format!("{path} == {to}"));
        Ok(())
    }

    fn symlink(&mut self, path: &EntryPath, target: &str) -> io::Result<()> {
        self.0.push(format!("{path} -> {target}"));
        Ok(())
    }
}

const LIMITS: UnpackLimits = UnpackLimits::of_bytes(1 << 30);

fn unpacked_within(archive: &[u8], limits: &UnpackLimits) -> Result<Vec<String>, UnpackError> {
    let mut recorded = Recorder::default();
    unpack(Cursor::new(archive), limits, &mut recorded).map(|()| recorded.0)
}

fn unpacked(archive: &[u8]) -> Result<Vec<String>, UnpackError> {
    unpacked_within(archive, &LIMITS)
}

/// The error message for an archive that must be rejected.
#[track_caller]
fn refused(archive: &[u8]) -> String {
    unpacked(archive).expect_err("it was unpacked").to_string()
}

/// The lengths at which `archive` can be cut so that it yields another tree.
#[track_caller]
fn undetected_cuts(archive: &[u8]) -> Vec<usize> {
    let whole = unpacked(archive).unwrap();
    let is_undetected = |len: &usize| match unpacked(&archive[..*len]) {
        Ok(part) => part != whole,
        Err(UnpackError::Damaged(_) | UnpackError::Format(_) | UnpackError::Entry { .. }) => false,
        Err(error) => panic!("cut off after {len} bytes: {error:?}"),
    };
    (0..archive.len()).filter(is_undetected).collect()
}

/// Asserts that every prefix of `archive` is rejected or yields the complete tree.
#[track_caller]
fn assert_no_partial_tree(archive: &[u8]) {
    assert_eq!(undetected_cuts(archive), [0; 0]);
}

#[test]
fn the_first_name_of_a_tar_may_look_like_a_magic_number() {
    for name in ["PKG-INFO", "BZh"] {
        let entries = unpacked(&make::tar(&[make::file(name, b"text")])).unwrap();
        assert!(entries[0].starts_with(name), "{entries:?}");
    }
}

#[test]
fn rejects_unknown_formats() {
    for bytes in [
        b"".as_slice(),
        b"x",
        b"<!DOCTYPE html>",
        b"7z\xbc\xaf\x27\x1c",
        b"PK\x07\x08PK\x03\x04",
        &[b'a'; 10_000],
    ] {
        let error = unpacked(bytes).unwrap_err();
        assert_matches!(error, UnpackError::Format(_), "{bytes:?}: {error:?}");
    }
    let text = make::gzip(b"only a text, and packed");
    let error = unpacked(&text).unwrap_err();
    assert_matches!(error, UnpackError::Damaged(_));
    let page = make::gzip(&[b'a'; 10_000]);
    assert_matches!(unpacked(&page).unwrap_err(), UnpackError::Format(_));
}

#[test]
fn interrupted_reads_are_repeated() {
    struct Interrupting<'a>(&'a [u8], bool);
    impl Read for Interrupting<'_> {
        fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
            self.1 = !self.1;
            if self.1 {
                Err(io::ErrorKind::Interrupted.into())
            } else {
                self.0.read(&mut buffer[..1])
            }
        }
    }
    let archive = make::tar(&[make::file("a", b"x")]);
    let packed = [make::gzip(&archive), vec![0; 600], make::gzip(&archive)].concat();
    let mut stream = Vec::new();
    decompress_tar(Interrupting(&packed, false)).unwrap().read_to_end(&mut stream).unwrap();
    assert_eq!(stream, archive.repeat(2));
}

#[test]
fn reader_and_sink_errors_are_not_reported_as_damage() {
    struct Broken;
    impl Read for Broken {
        fn read(&mut self, _: &mut [u8]) -> io::Result<usize> {
            Err(io::Error::other("the disk is broken"))
        }
    }
    impl Seek for Broken {
        fn seek(&mut self, _: SeekFrom) -> io::Result<u64> {
            Ok(0)
        }
    }
    let error = unpack(Broken, &LIMITS, &mut Recorder::default()).unwrap_err();
    assert_matches!(error, UnpackError::Unreadable(_));
    let error = unpack_tar(Broken, &LIMITS, &mut Recorder::default()).unwrap_err();
    assert_matches!(error, UnpackError::Unreadable(_));

    struct Full;
    impl Sink for Full {
        fn directory(&mut self, _: &EntryPath) -> io::Result<()> {
            Ok(())
        }
        fn file(&mut self, _: &EntryPath, _: bool, _: &mut dyn Read) -> io::Result<()> {
            Err(io::Error::other("no room"))
        }
        fn link(&mut self, _: &EntryPath, _: &EntryPath) -> io::Result<()> {
            Ok(())
        }
        fn symlink(&mut self, _: &EntryPath, _: &str) -> io::Result<()> {
            Ok(())
        }
    }
    for archive in [make::tar(&[make::file("a", b"x")]), make::zip(&[make::stored("a", b"x")])] {
        let error = unpack(Cursor::new(archive), &LIMITS, &mut Full).unwrap_err();
        assert_matches!(error, UnpackError::Sink(_));
    }
}
