//! Tests of `unpack` with valid, damaged and malicious tar archives, which `make.rs` builds.

use std::assert_matches;
use std::io;

use proptest::prelude::*;

use super::{
    make::{bzip2, directory, entry, file, gzip, header, link, records, sum, symlink, tar, zstd},
    *,
};

#[track_caller]
fn assert_refused(entries: &[Vec<u8>], entry: &str, what: &str) {
    let error = unpacked(&tar(entries)).unwrap_err();
    let UnpackError::Entry { entry: named, what: message } = &error else { panic!("{error:?}") };
    assert_eq!(named, entry);
    assert!(message.contains(what), "{error}");
}

#[test]
fn sink_receives_parents_first() {
    let mut executable = header(b'0', b"bin/run", b"", 0);
    executable[100..108].copy_from_slice(b"0000755\0");
    sum(&mut executable);
    let archive = tar(&[
        directory("./"),
        file("a/b/c", b"hello"),
        directory("a/"),
        executable,
        symlink("a/up", "../bin/run"),
        link("d", "./a/b/c"),
        directory("./empty/"),
        entry(0, b"old/", b"", b""),
        entry(b'7', b"old/file", b"", b"1"),
        entry(b'V', b"a label", b"", b""),
        entry(b'g', b"pax_global_header", b"", b"16 comment=abcd\n"),
    ]);
    let expected = [
        "a/",
        "a/b/",
        "a/b/c = hello",
        "bin/",
        "bin/run* = ",
        "a/up -> ../bin/run",
        "d == a/b/c",
        "empty/",
        "old/",
        "old/file = 1",
    ];
    assert_eq!(unpacked(&archive).unwrap(), expected);
    assert_eq!(unpacked(&gzip(&archive)).unwrap(), expected);
    assert_eq!(unpacked(&zstd(&archive)).unwrap(), expected);
    assert_eq!(unpacked(&bzip2(&archive)).unwrap(), expected);
    assert_eq!(unpacked(&tar(&[])).unwrap(), [""; 0]);
}

#[test]
fn reads_gnu_and_pax_long_names() {
    let long = format!("{}/{}", "d".repeat(200), "f".repeat(200));
    let deep = format!("{}/x", "d".repeat(150));
    let mut prefixed = header(b'0', b"name", b"", 0);
    prefixed[345..349].copy_from_slice(b"a/bc");
    sum(&mut prefixed);
    let archive = tar(&[
        entry(b'L', b"././@LongLink", b"", format!("{long}\0").as_bytes()),
        file("cut off", b"1"),
        records(&[("path", &deep), ("size", "3"), ("mtime", "1.5")]),
        [header(b'0', b"cut off", b"", 0), entry(b'0', b"", b"", b"abc")[512..].to_vec()].concat(),
        records(&[("linkpath", &deep)]),
        link("same", "cut off"),
        entry(b'K', b"././@LongLink", b"", deep.as_bytes()),
        symlink("sym", "cut off"),
        prefixed,
    ]);
    assert_eq!(
        unpacked(&archive).unwrap(),
        [
            format!("{}/", "d".repeat(200)),
            format!("{long} = 1"),
            format!("{}/", "d".repeat(150)),
            format!("{deep} = abc"),
            format!("same == {deep}"),
            format!("sym -> {deep}"),
            "a/".into(),
            "a/bc/".into(),
            "a/bc/name = ".into(),
        ]
    );
}

#[test]
fn rejects_escaping_and_invalid_paths() {
    for (name, what) in [
        ("/etc/passwd", "absolute"),
        ("//x", "absolute"),
        ("..", "with '..'"),
        ("../x", "with '..'"),
        ("a/../../x", "with '..'"),
        ("a/../x", "with '..'"),
        ("", "path of the root"),
        ("./", "path of the root"),
    ] {
        // A file name with a trailing slash would mean a directory, which is valid for the root.
        let kind = if name.ends_with('/') { b'2' } else { b'0' };
        assert_refused(&[entry(kind, name.as_bytes(), b"x", b"")], name, what);
    }
    assert_refused(&[entry(b'0', b"a\xff", b"", b"")], "a\u{fffd}", "UTF-8");
    let long = "n".repeat(300);
    let recorded = format!("{}…", "n".repeat(200));
    assert_refused(&[records(&[("path", &long)]), file("x", b"")], &recorded, "segment");
    let long = "n/".repeat(3000);
    let recorded = format!("{}…", "n/".repeat(100));
    assert_refused(&[records(&[("path", &long)]), file("x", b"")], &recorded, "4096 bytes");
    let deep = "n/".repeat(200);
    assert_refused(&[records(&[("path", &deep)]), directory("x")], &recorded, "128 directories");
    // A tool written in C would see a different name.
    let text = b"16 path=a\0/../b\n";
    let hidden = [entry(b'x', b"x", b"", text), file("x", b"")];
    assert_refused(&hidden, "x", "malformed pax record");
}

#[test]
fn rejects_escaping_symlinks() {
    for target in ["/etc", "../..", "a/../../..", "./../.."] {
        assert_refused(&[symlink("d/l", target)], "d/l", "leaves the archive");
    }
    assert_refused(&[symlink("l", "..")], "l", "leaves the archive");
}

#[test]
fn rejects_symlinks_that_escape_through_others_in_any_order() {
    let links = [("a/b", ".."), ("c", "a/b"), ("d/e", "../c/..")];
    for order in [[0, 1, 2], [0, 2, 1], [1, 0, 2], [1, 2, 0], [2, 0, 1], [2, 1, 0]] {
        let entries = order.map(|at| symlink(links[at].0, links[at].1));
        assert_refused(&entries, "d/e", "leaves the archive");
        // The form in which git trees arrive.
        let error = unpack_tar(&*tar(&entries), &LIMITS, &mut Recorder::default()).unwrap_err();
        assert!(error.to_string().contains("leaves the archive"), "{error}");
    }
    let harmless = [("a/b", ".."), ("c", "a/b/a/b/a"), ("x", "y/.."), ("y", "x"), ("z", "z")];
    assert!(unpacked(&tar(&harmless.map(|(name, target)| symlink(name, target)))).is_ok());
}

#[test]
fn symlinks_may_reach_the_root_but_not_be_traversed() {
    let archive =
        tar(&[symlink("d/l", ".."), symlink("d/m", "../d/../d/l"), symlink("n", "nowhere")]);
    assert_eq!(
        unpacked(&archive).unwrap(),
        ["d/", "d/l -> ..", "d/m -> ../d/../d/l", "n -> nowhere"]
    );
    assert_refused(&[symlink("l", "d"), file("l/x", b"")], "l/x", "which is a symbolic link");
    assert_refused(&[symlink("l", "d"), directory("l")], "l", "already exists as a symbolic link");
    assert_refused(&[symlink("l", "d"), file("l", b"")], "l", "already exists as a symbolic link");
    assert_refused(&[file("f", b""), file("f/x", b"")], "f/x", "which is a file");
    assert_refused(&[symlink("l", "")], "l", "target is empty");
}

#[test]
fn rejects_duplicate_paths() {
    assert_refused(&[file("f", b"1"), file("f", b"2")], "f", "already exists as a file");
    assert_refused(&[file("f", b"1"), file("./f", b"2")], "./f", "already exists as a file");
    assert_refused(&[directory("d"), file("d", b"2")], "d", "already exists as a directory");
    assert_refused(&[file("d/x", b""), symlink("d", "x")], "d", "already exists as a directory");
    assert!(unpacked(&tar(&[directory("d"), file("d/f", b""), directory("d/")])).is_ok());
}

#[test]
fn hard_links_must_target_earlier_files() {
    let target = "is a hard link to no earlier entry";
    assert_refused(&[link("l", "f"), file("f", b"")], "l", target);
    assert_refused(&[link("l", "l")], "l", target);
    assert_refused(&[directory("d"), link("l", "d")], "l", "to a directory");
    assert_refused(&[symlink("s", "x"), link("l", "s")], "l", "to a symbolic link");
    assert_refused(&[symlink("s", "d"), file("d/f", b""), link("l", "s/f")], "l", target);
    assert_refused(&[link("l", "/etc/passwd")], "l", "absolute");
    assert_refused(&[link("l", "../x")], "l", "with '..'");
    assert_refused(&[file("f", b""), entry(b'1', b"l", b"f", b"more")], "l", "has content");
}

#[test]
fn rejects_unsupported_entry_types() {
    for (kind, what) in [
        (b'3', "device"),
        (b'4', "device"),
        (b'6', "pipe"),
        (b'M', "volume"),
        (b'D', "unknown type"),
        (b'A', "unknown type"),
    ] {
        assert_refused(&[entry(kind, b"x", b"", b"")], "x", what);
    }
    let all = entry(b'g', b"g", b"", b"11 path=ab\n");
    assert_refused(&[all, file("x", b"")], "g", "all entries");
}

#[test]
fn reports_corruption() {
    let mut archive = tar(&[file("a", b"x"), file("b", b"y")]);
    // The header of "b" follows two blocks of 512 bytes.
    archive[1024] ^= 1;
    assert!(refused(&archive).contains("after the entry \"a\""), "{}", refused(&archive));
    let mut archive = gzip(&tar(&[file("a", b"x")]));
    // A byte of gzip's CRC-32.
    let last = archive.len() - 6;
    archive[last] ^= 1;
    assert!(refused(&archive).contains("damaged"), "{}", refused(&archive));
    let announced = tar(&[records(&[("path", "x")])]);
    assert!(refused(&announced).contains("announced"), "{}", refused(&announced));
    for compress in [gzip, bzip2] {
        let mut archive = compress(&tar(&[file("a", b"x")]));
        archive.extend_from_slice(&[0; 1000]);
        assert!(unpacked(&archive).is_ok());
        archive.push(b'x');
        assert!(refused(&archive).contains("trailing data"), "{}", refused(&archive));
    }
    let mut archive = zstd(&tar(&[file("a", b"x")]));
    archive.extend_from_slice(b"garbage");
    assert!(refused(&archive).contains("damaged"), "{}", refused(&archive));
}

#[test]
fn reads_concatenated_members_streams_and_frames() {
    let archive = tar(&[file("a", &[b'a'; 3000]), file("b", b"y")]);
    let expected = ["a = 3000 bytes", "b = y"];
    for cut in [1, 511, 700, 4000, archive.len()] {
        let (start, end) = archive.split_at(cut);
        for compress in [gzip, bzip2] {
            let members = [compress(start), compress(b""), compress(end)].concat();
            assert_eq!(unpacked(&members).unwrap(), expected);
        }
        let skipped = [0x53, 0x2a, 0x4d, 0x18, 3, 0, 0, 0, 1, 2, 3].to_vec();
        let zstd = [skipped, zstd(start), zstd(b""), zstd(end)].concat();
        assert_eq!(unpacked(&zstd).unwrap(), expected);
    }
}

#[test]
fn truncation_never_yields_a_partial_tree() {
    let archive =
        tar(&[directory("d"), file("d/a", &[b'a'; 700]), symlink("s", "d"), link("l", "d/a")]);
    for compress in [gzip, bzip2, zstd] {
        assert_no_partial_tree(&compress(&archive));
        assert_no_partial_tree(&[compress(&archive[..800]), compress(&archive[800..])].concat());
    }
    // A stream must have its end blocks.
    for len in 0..archive.len() - 512 {
        assert!(unpack_tar(&archive[..len], &LIMITS, &mut Recorder::default()).is_err(), "{len}");
    }
}

#[test]
fn the_end_blocks_may_be_missing_after_a_whole_entry() {
    let entries =
        [directory("d"), file("d/a", &[b'a'; 700]), records(&[("mtime", "1")]), file("b", b"y")];
    let archive = entries.concat();
    assert_eq!(unpacked(&archive).unwrap(), ["d/", "d/a = 700 bytes", "b = y"]);
    // These are whole archives of one entry and of two.
    assert_eq!(undetected_cuts(&archive), [512, 2048]);
    for compress in [gzip, bzip2, zstd] {
        assert_no_partial_tree(&compress(&archive));
        assert!(refused(&compress(b"")).contains("truncated"));
    }
}

#[test]
fn enforces_limits() {
    let limits = UnpackLimits { entries: 5, ..LIMITS };
    let five = tar(&[file("a", b""), file("b/c", b""), file("b/d", b""), file("b/e", b"")]);
    assert!(unpacked_within(&five, &limits).is_ok());
    let six = tar(&[file("a", b""), file("b/c/d/e/f", b"")]);
    let error = unpacked_within(&six, &limits).unwrap_err();
    assert_eq!(error.to_string(), "the archive has more than 5 entries");

    let zeros = vec![0; 3 << 20];
    let archive = tar(&[file("a", &zeros)]);
    let limits = UnpackLimits { ratio_exempt_bytes: 1 << 20, ..LIMITS };
    assert!(unpacked_within(&archive, &limits).is_ok());
    for compressed in [gzip(&archive), bzip2(&archive), zstd(&archive)] {
        assert!(unpacked(&compressed).is_ok());
        let error = unpacked_within(&compressed, &limits).unwrap_err();
        assert_matches!(
            &error,
            UnpackError::LimitExceeded(what) if what.contains("decompression bomb")
        );
    }
    let limits = UnpackLimits { bytes: 1 << 20, ..LIMITS };
    let error = unpacked_within(&archive, &limits).unwrap_err();
    assert_matches!(error, UnpackError::LimitExceeded(_));

    // The headers claim data that is absent.
    let error = unpacked(&header(b'L', b"", b"", 1 << 32)).unwrap_err();
    assert_matches!(error, UnpackError::LimitExceeded(_));
    let error = unpacked(&header(b'0', b"a", b"", 1 << 32)).unwrap_err();
    assert_matches!(error, UnpackError::Damaged(_));
}

#[test]
fn rejects_large_zstd_windows() {
    // A frame with a window of 2 GiB, of RFC 8878, section 3.1.1.1.2.
    let frame = [0x28, 0xb5, 0x2f, 0xfd, 0x00, 21 << 3, 0x01, 0, 0];
    assert!(refused(&frame).contains("memory"), "{}", refused(&frame));
}

#[test]
fn unpacks_a_stream() {
    let archive = tar(&[file("a", &[b'a'; 700])]);
    let mut recorded = Recorder::default();
    unpack_tar(&*archive, &LIMITS, &mut recorded).unwrap();
    assert_eq!(recorded.0, ["a = 700 bytes"]);
    let error = unpack_tar(&archive[..1024], &LIMITS, &mut Recorder::default()).unwrap_err();
    assert_matches!(error, UnpackError::Damaged(_));
    let limits = UnpackLimits::of_bytes(100);
    let error =
        unpack_tar(io::repeat(0).take(1000), &limits, &mut Recorder::default()).unwrap_err();
    assert_matches!(error, UnpackError::LimitExceeded(_));
}

proptest! {
    #[test]
    fn corrupt_headers_do_not_panic(
        changes in proptest::collection::vec((0..4096_usize, any::<u8>()), 1..20),
        right_sums in any::<bool>(),
    ) {
        let long = "d/".repeat(80);
        let mut archive = tar(&[
            records(&[("path", &long), ("size", "4")]), file("a", b"1234"), link("l", &long[..100]), symlink("s", "a"),
        ]);
        for (at, byte) in changes {
            archive[at] = byte;
        }
        // The offsets of the four headers.
        for at in [0, 1024, 2048, 2560] {
            if right_sums {
                sum(&mut archive[at..]);
            }
        }
        let _ = unpacked(&archive);
    }
}
