//! Tests of `unpack` with valid, damaged and malicious zip archives, which `make.rs` builds.

use proptest::prelude::*;

use super::{
    make::{Zipped, deflated, stored, zip},
    *,
};

#[track_caller]
fn assert_refused(files: &[Zipped], entry: &str, what: &str) {
    let error = unpacked(&zip(files)).unwrap_err();
    let UnpackError::Entry { entry: named, what: message } = &error else { panic!("{error:?}") };
    assert_eq!(named, entry);
    assert!(message.contains(what), "{error}");
}

fn symlink(name: &str, target: &str) -> Zipped {
    Zipped { mode: 0o120_777, ..stored(name, target.as_bytes()) }
}

#[test]
fn unpacks_files_links_and_directories() {
    let text = "hello ".repeat(100);
    let archive = zip(&[
        stored("d/", b""),
        deflated("d/text", text.as_bytes()),
        Zipped { mode: 0o100_755, ..stored("d/run", b"#!") },
        symlink("l", "d/run"),
        stored("e/f/empty", b""),
        Zipped { mode: 0, ..deflated("no mode", b"x") },
        Zipped { mode: 0o040_755, ..stored("g", b"") },
    ]);
    let expected = [
        "d/",
        "d/text = 600 bytes",
        "d/run* = #!",
        "l -> d/run",
        "e/",
        "e/f/",
        "e/f/empty = ",
        "no mode = x",
        "g/",
    ];
    assert_eq!(unpacked(&archive).unwrap(), expected);
    assert_eq!(unpacked(&zip(&[])).unwrap(), [""; 0]);
    assert_no_partial_tree(&archive);
}

#[test]
fn unsafe_names_and_links_are_refused() {
    for (name, what) in [
        ("/x", "absolute"),
        ("../x", "with '..'"),
        ("a/../../x", "with '..'"),
        ("..\\x", "backslash"),
        ("C:\\x", "backslash"),
        ("", "path of the root"),
    ] {
        assert_refused(&[stored(name, b"")], name, what);
    }
    assert_refused(&[symlink("l", "../x")], "l", "leaves the archive");
    assert_refused(&[symlink("l", "/x")], "l", "leaves the archive");
    assert_refused(&[symlink("l", &"x/".repeat(3000))], "l", "too long");
    assert_refused(&[symlink("l", "d"), stored("l/x", b"")], "l/x", "a symbolic link");
    assert_refused(&[stored("a", b""), stored("a", b"")], "a", "already exists as a file");
    assert_refused(&[Zipped { mode: 0o020_644, ..stored("dev", b"") }], "dev", "neither");
    assert_refused(&[Zipped { mode: 0o120_777, ..stored("l/", b"x") }], "l/", "neither");
    assert_refused(&[stored("d/", b"content")], "d/", "has content");
}

#[test]
fn rejects_encryption_and_unknown_methods() {
    for flags in [1, 1 << 5, 1 << 6, 1 << 13] {
        assert_refused(&[Zipped { flags, ..stored("a", b"x") }], "a", "encrypted");
    }
    assert_refused(&[Zipped { method: 12, ..stored("a", b"x") }], "a", "method 12");
    assert_refused(&[Zipped { method: 99, ..stored("a", b"x") }], "a", "method 99");
}

#[test]
fn central_directory_must_match_local_headers_and_content() {
    let hidden = Zipped { local_name: b"b".into(), ..stored("a", b"x") };
    assert_refused(&[hidden], "a", "local header that differs");
    let both = Zipped { same_data_as: Some(0), ..stored("a", b"x") };
    assert_refused(&[stored("a", b"x"), both], "a", "overlaps");
    let shorter = Zipped { compressed: b"xy".into(), size_bytes: 2, ..stored("a", b"x") };
    assert_refused(&[shorter], "a", "checksum");
    assert_refused(&[Zipped { size_bytes: 1, ..deflated("a", b"xy") }], "a", "longer");
    assert_refused(&[Zipped { size_bytes: 3, ..deflated("a", b"xy") }], "a", "shorter");
    assert_refused(&[Zipped { size_bytes: 3, ..stored("a", b"xy") }], "a", "two sizes differ");
    let mut archive = zip(&[stored("a", b"x")]);
    archive.extend_from_slice(b"garbage");
    assert!(refused(&archive).contains("no end"), "{}", refused(&archive));
}

/// The overlapping zip bomb, in which each file contains the next one's header (Fifield, 2019).
#[test]
fn files_within_files_are_refused() {
    let inner = zip(&[deflated("b", &[0; 10_000])]);
    let outer = stored("a", &inner);
    let mut archive = zip(&[outer, deflated("b", &[0; 10_000])]);
    // Point b's directory entry at the copy inside a, which follows 30 bytes of local header and
    // the name "a".
    let at = archive.windows(4).rposition(|four| four == b"PK\x01\x02").unwrap();
    archive[at + 42..at + 46].copy_from_slice(&31_u32.to_le_bytes());
    assert!(refused(&archive).contains("\"b\" overlaps another one"), "{}", refused(&archive));
}

#[test]
fn enforces_limits() {
    let archive = zip(&[deflated("a", &vec![0; 2 << 20]), deflated("b", &vec![0; 2 << 20])]);
    assert!(unpacked(&archive).is_ok());
    let limits = UnpackLimits { ratio_exempt_bytes: 3 << 20, ..LIMITS };
    let error = unpacked_within(&archive, &limits).unwrap_err();
    assert!(
        matches!(&error, UnpackError::LimitExceeded(what) if what.contains("decompression bomb")),
        "{error:?}"
    );
    let limits = UnpackLimits { entries: 1, ..LIMITS };
    let error = unpacked_within(&archive, &limits).unwrap_err();
    assert!(matches!(error, UnpackError::LimitExceeded(_)), "{error:?}");
    // The end record claims entries that are absent. It has 22 bytes: the counts at 8, the
    // directory's size at 12.
    let mut archive = zip(&[stored("a", b"x")]);
    let end = archive.len() - 22;
    archive[end + 8..end + 12].copy_from_slice(&[0xff; 4]);
    assert!(matches!(unpacked(&archive).unwrap_err(), UnpackError::Damaged(_)));
    archive[end + 12..end + 16].copy_from_slice(&[0xff; 4]);
    assert!(unpacked(&archive).is_err());
}

proptest! {
    #[test]
    fn corrupt_archives_do_not_panic(
        changes in proptest::collection::vec((any::<proptest::sample::Index>(), any::<u8>()), 1..12),
    ) {
        let mut archive = zip(&[deflated("a", &[b'a'; 100]), symlink("l", "a"), stored("d/b", b"x")]);
        for (at, byte) in changes {
            let at = at.index(archive.len());
            archive[at] = byte;
        }
        let _ = unpacked(&archive);
    }
}
