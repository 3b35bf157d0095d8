//! Tests of sparse files in tar archives, as assets and as layers.

use std::assert_matches;

use proptest::prelude::*;

use super::{
    make::{Block, entry, file, header, records, sum, symlink, tar},
    *,
};

/// GNU tar's four formats, each with the files "sparse" and "secret": see `../fixtures/make`.
const FIXTURES: [&[u8]; 4] = [
    include_bytes!("../fixtures/sparse.tar.gz"),
    include_bytes!("../fixtures/sparse-0.0.tar.gz"),
    include_bytes!("../fixtures/sparse-0.1.tar.gz"),
    include_bytes!("../fixtures/sparse-1.0.tar.gz"),
];

fn decompressed(packed: &[u8]) -> Vec<u8> {
    let mut archive = Vec::new();
    decompress_tar(packed).unwrap().read_to_end(&mut archive).unwrap();
    archive
}

/// The file "a" in the format 0.1.
fn sparse(size_bytes: u64, map: &str, data: &[u8]) -> Block {
    let size = size_bytes.to_string();
    [records(&[("GNU.sparse.size", &size), ("GNU.sparse.map", map)]), file("a", data)].concat()
}

/// The file "a" of 9 bytes, with the map in its data as in the format 1.0.
fn with_lines(major: &str, lines: &str) -> Block {
    let mut data = lines.as_bytes().to_vec();
    data.resize(512, 0);
    let version = records(&[("GNU.sparse.major", major), ("GNU.sparse.realsize", "9")]);
    [version, file("a", &data)].concat()
}

/// An old GNU header of an empty file, which announces a further block of the map.
fn continued_header() -> Block {
    let mut block = header(b'S', b"a", b"", 0);
    block[257..265].copy_from_slice(b"ustar  \0");
    block[482] = 1;
    sum(&mut block);
    block
}

#[test]
fn reads_all_formats_of_gnu_tar() {
    let mut expected = vec![0; 1 << 20];
    for region in 1..=30 {
        expected[region * 16384..][..2].copy_from_slice(format!("{region:02}").as_bytes());
    }
    for packed in FIXTURES {
        assert_eq!(unpacked(packed).unwrap(), ["sparse = 1048576 bytes", "secret = x"]);
        let archive = decompressed(packed);
        for is_copied in [true, false] {
            let mut entries = TarEntries::new(&*archive);
            let entry = entries.next_entry().unwrap().unwrap();
            assert_eq!(entry.kind, TarEntryKind::File(1 << 20));
            assert_eq!(entry.hole_bytes, (1 << 20) - 30 * 4096);
            let mut content = Vec::new();
            if is_copied {
                entries.copy_content(&mut content).unwrap();
            } else {
                entries.read_to_end(&mut content).unwrap();
            }
            assert!(content == expected);
        }
    }
}

#[test]
fn a_cut_within_a_sparse_file_is_detected() {
    for packed in FIXTURES {
        let archive = decompressed(packed);
        for len in (0..30 * 4096).step_by(512).filter(|len| *len < 8192 || len % 8192 == 0) {
            assert!(unpacked(&archive[..len]).is_err(), "{len}");
        }
    }
}

#[test]
fn holes_count_against_the_limits() {
    let bomb = tar(&[sparse(100 << 20, "", b"")]);
    assert!(refused(&bomb).contains("decompression bomb"), "{}", refused(&bomb));
    let limits = UnpackLimits::of_bytes(1 << 20);
    let error = unpacked_within(FIXTURES[0], &limits).unwrap_err();
    assert_matches!(error, UnpackError::LimitExceeded(_));
}

#[test]
fn skipping_a_file_does_not_read_its_holes() {
    let archive = tar(&[sparse(u64::MAX, "5,1", b"x"), file("b", b"")]);
    let mut entries = TarEntries::new(&*archive);
    assert_eq!(entries.next_entry().unwrap().unwrap().hole_bytes, u64::MAX - 1);
    assert_eq!(entries.next_entry().unwrap().unwrap().path, b"b");
}

#[test]
fn rejects_invalid_maps() {
    assert_eq!(unpacked(&tar(&[sparse(5, "1,1,3,1", b"xy")])).unwrap(), ["a = \0x\0y\0"]);
    assert!(unpacked(&tar(&[with_lines("1", "1\n9\n0\n")])).is_ok());
    for invalid in [
        sparse(5, "3,1,1,1", b"xy"),
        sparse(5, "1,2,2,1", b"xyz"),
        sparse(5, "4,2", b"xy"),
        sparse(5, "1,1", b"xy"),
        sparse(5, "1,3", b"xy"),
        sparse(5, "1,2,4", b"xy"),
        sparse(5, &format!("{},2", u64::MAX), b"xy"),
        [records(&[("GNU.sparse.size", "5"), ("GNU.sparse.numblocks", "1")]), file("a", b"")]
            .concat(),
        [records(&[("GNU.sparse.map", "0,0")]), file("a", b"")].concat(),
        with_lines("2", "1\n9\n0\n"),
        with_lines("1", "2\n9\n0\n"),
        entry(b'S', b"a", b"", b""),
    ] {
        let message = refused(&tar(&[invalid]));
        assert!(message.contains("map of the sparse file is invalid"), "{message}");
    }
    let size = records(&[("GNU.sparse.size", "5")]);
    assert!(refused(&tar(&[size.clone(), symlink("l", "a")])).contains("not a regular file"));
    assert!(refused(&tar(&[size, continued_header()])).contains("two maps"));
}

#[test]
fn the_size_of_a_map_is_bounded() {
    let mut block = b"00000000000\0".repeat(42);
    block.resize(512, 1);
    for large in [with_lines("1", "262145\n"), [continued_header(), block.repeat(12_500)].concat()]
    {
        assert!(refused(&large).contains("more than 262144 regions"), "{}", refused(&large));
    }
}

proptest! {
    #[test]
    fn any_map_yields_the_declared_size_or_an_error(
        size_bytes in 0..12_u64,
        numbers in prop::collection::vec(prop_oneof![9 => 0..6_u64, 1 => Just(u64::MAX)], 0..6),
        data_bytes in 0..6_usize,
    ) {
        let map = numbers.iter().map(u64::to_string).collect::<Vec<_>>().join(",");
        let archive = tar(&[sparse(size_bytes, &map, &vec![b'x'; data_bytes]), file("b", b"y")]);
        if let Ok(tree) = unpacked(&archive) {
            prop_assert_eq!(tree[0].len() - "a = ".len(), size_bytes as usize);
            prop_assert_eq!(tree[0].matches('x').count(), data_bytes);
            prop_assert_eq!(&tree[1], "b = y");
        }
    }
}
