//! Tests of `unpack` with valid, damaged and malicious zip archives, which `make.rs` builds.

use std::assert_matches;

use proptest::prelude::*;

use super::{
    make::{Zipped, bzip2, deflated, stored, zip},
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
    assert_refused(&[Zipped { method: 14, ..stored("a", b"x") }], "a", "method 14");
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
    let cut = Zipped { method: 12, compressed: bzip2(b"x")[..30].into(), ..stored("a", b"x") };
    assert_refused(&[cut], "a", "truncated");
}

#[test]
fn an_archive_may_have_a_prefix_and_trailing_bytes() {
    let archive = zip(&[stored("a", b"x"), deflated("b", b"y")]);
    // The second prefix stands for the code of a self-extractor.
    for prefix in [b"".as_slice(), b"#!/bin/sh\n", b"MZ PK\x03\x04 PK\x01\x02 PK\x05\x06"] {
        for trailer in [b"".as_slice(), b"garbage", &[0; 10_000]] {
            let whole = [prefix, &archive, trailer].concat();
            assert_eq!(unpacked(&whole).unwrap(), ["a = x", "b = y"]);
        }
    }
    let buried = [archive, vec![0; 70_000]].concat();
    assert!(refused(&buried).contains("no end record"), "{}", refused(&buried));

    // `zip -A` adds the prefix to the offsets: in the entry at 42, and in the end record at 16.
    let mut adjusted = [b"#!".as_slice(), &zip(&[stored("a", b"x")])].concat();
    let end = adjusted.len() - 22;
    adjusted[end - 47 + 42] += 2;
    adjusted[end + 16] += 2;
    assert_eq!(unpacked(&adjusted).unwrap(), ["a = x"]);
}

#[test]
fn an_inner_archive_does_not_pass_for_a_truncated_outer_one() {
    for inner in [zip(&[stored("inner", b"x")]), zip(&[])] {
        let outer = zip(&[stored("lib.jar", &inner), stored("more", b"y")]);
        assert_no_partial_tree(&outer);
        assert_no_partial_tree(&[b"#!/bin/sh\n".as_slice(), &outer].concat());
    }
}

#[test]
fn an_inner_archive_does_not_pass_for_an_outer_one_of_another_format() {
    let inner = zip(&[stored("inner", b"x")]);
    let outer = make::tar(&[make::file("README", b"y"), make::file("lib.jar", &inner)]);
    let damaged = [b"X", &outer[1..]].concat();
    assert!(refused(&damaged).contains("first tar header"), "{}", refused(&damaged));
    for magic in [b"!<arch>\n".as_slice(), b"070701", b"\xc7\x71", b"Rar!\x1a\x07\0"] {
        assert!(refused(&[magic, &inner].concat()).contains("not supported"), "{magic:?}");
    }
}

#[test]
fn a_name_may_have_the_magic_number_of_tar() {
    let name = format!("{}ustar b", "a".repeat(227));
    let archive = zip(&[stored(&name, &[b'x'; 512])]);
    assert_eq!(&archive[257..263], b"ustar ");
    assert_eq!(unpacked(&archive).unwrap().len(), 1);
}

#[test]
fn archives_in_a_row_are_ambiguous() {
    let second = zip(&[stored("second", b"y")]);
    for first in [zip(&[stored("a", b"x")]), zip(&[])] {
        let cut = [&first, &second[..40]].concat();
        assert!(refused(&cut).contains("several archives"), "{}", refused(&cut));
    }
    let both = [b"#!".to_vec(), zip(&[stored("a", b"x")]), second].concat();
    assert!(refused(&both).contains("several archives"), "{}", refused(&both));
}

#[test]
fn names_that_are_not_utf8_are_decoded() {
    let named =
        |name: &[u8]| Zipped { name: name.into(), local_name: name.into(), ..stored("", b"") };
    let translated = |name: &[u8], of: &[u8], path: &str| {
        let head = [0x75, 0x70, 5 + path.len() as u8, 0, 1];
        let extra = [&head[..], &stored("", of).sum.to_le_bytes(), path.as_bytes()].concat();
        Zipped { extra, ..named(name) }
    };
    for (file, path) in [
        (named(b"\x80gr\x94\xe1e\xff"), "Çgröße\u{a0}"),
        (named("größe".as_bytes()), "größe"),
        (translated(b"\xa4\xa0", b"\xa4\xa0", "да"), "да"),
        // In Shift JIS, the second byte of a character can be that of the backslash.
        (translated(b"\x95\\", b"\x95\\", "表"), "表"),
        (translated(b"\x82", b"an earlier name", "да"), "é"),
        (translated(b"plain", b"plain", "other"), "plain"),
    ] {
        assert_eq!(unpacked(&zip(&[file])).unwrap(), [format!("{path} = ")]);
    }
    assert_refused(&[translated(b"\x82", b"\x82", "../x")], "../x", "with '..'");
    assert_refused(&[named(b"\x82"), stored("é", b"")], "é", "already exists");
    assert_refused(&[Zipped { flags: 1 << 11, ..named(b"\x82") }], "\u{fffd}", "not UTF-8");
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
    assert_matches!(
        &error,
        UnpackError::LimitExceeded(what) if what.contains("decompression bomb")
    );
    let limits = UnpackLimits { entries: 1, ..LIMITS };
    let error = unpacked_within(&archive, &limits).unwrap_err();
    assert_matches!(error, UnpackError::LimitExceeded(_));
    // The end record claims entries that are absent. It has 22 bytes: the counts at 8, the
    // directory's size at 12.
    let mut archive = zip(&[stored("a", b"x")]);
    let end = archive.len() - 22;
    archive[end + 8..end + 12].copy_from_slice(&[0xff; 4]);
    assert_matches!(unpacked(&archive).unwrap_err(), UnpackError::Damaged(_));
    archive[end + 12..end + 16].copy_from_slice(&[0xff; 4]);
    assert!(unpacked(&archive).is_err());
}

proptest! {
    #[test]
    fn corrupt_archives_do_not_panic(
        changes in proptest::collection::vec((any::<proptest::sample::Index>(), any::<u8>()), 1..12),
        prefix_bytes in 0..2_usize,
    ) {
        let archive = zip(&[deflated("a", &[b'a'; 100]), symlink("l", "a"), stored("d/b", b"x")]);
        let mut archive = [vec![b'#'; prefix_bytes], archive].concat();
        for (at, byte) in changes {
            let at = at.index(archive.len());
            archive[at] = byte;
        }
        let _ = unpacked(&archive);
    }
}
