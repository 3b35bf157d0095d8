//! Archives that well-known programs made of one tree: see `../fixtures/make`.

use super::*;

/// The tree in every fixture, sorted because each tool has its own order.
fn tree(long: &str) -> Vec<String> {
    let mut tree: Vec<String> =
        ["run* = #!/bin/sh", "dir/", "dir/empty = ", "empty/", "to -> dir/../run", "größe = 5 µm"]
            .map(String::from)
            .into();
    tree.push(format!("dir/{long}/"));
    tree.push(format!("dir/{long}/{long} = 20000 bytes"));
    tree.sort();
    tree
}

/// `name_bytes` is the length of the fixture's long names, and `has_link` whether it has a hard
/// link.
#[track_caller]
fn assert_is_tree(archive: &[u8], name_bytes: usize, has_link: bool) {
    let mut recorded = unpacked(archive).unwrap();
    let is_link = |line: &String| line.contains("==") || line.starts_with("same");
    assert_eq!(
        recorded.iter().filter(|line| is_link(line)).count(),
        usize::from(has_link),
        "{recorded:?}"
    );
    recorded.retain(|line| !is_link(line));
    recorded.sort();
    assert_eq!(recorded, tree(&"n".repeat(name_bytes)));
}

#[test]
fn unpacks_archives_of_real_tools() {
    assert_is_tree(include_bytes!("../fixtures/gnu.tar.gz"), 150, true);
    assert_is_tree(include_bytes!("../fixtures/pax.tar.xz"), 150, true);
    assert_is_tree(include_bytes!("../fixtures/ustar.tar.zst"), 80, true);
    assert_is_tree(include_bytes!("../fixtures/oldgnu.tar.xz"), 150, true);
    assert_is_tree(include_bytes!("../fixtures/python.tar.gz"), 150, true);
    assert_is_tree(include_bytes!("../fixtures/parts.tar.bz2"), 150, true);
    assert_is_tree(include_bytes!("../fixtures/info.zip"), 150, false);
    assert_is_tree(include_bytes!("../fixtures/bzip2.zip"), 150, false);
    assert_is_tree(include_bytes!("../fixtures/zip64.zip"), 150, false);
    assert_is_tree(include_bytes!("../fixtures/streamed.zip"), 150, false);
}

#[test]
fn a_zip64_archive_may_have_a_prefix_and_trailing_bytes() {
    let archive: &[u8] = include_bytes!("../fixtures/zip64.zip");
    assert_is_tree(&[b"#!/bin/sh\n", archive, b"signature"].concat(), 150, false);
}

#[test]
fn truncation_never_yields_a_partial_tree() {
    assert_no_partial_tree(include_bytes!("../fixtures/pax.tar.xz"));
    assert_no_partial_tree(include_bytes!("../fixtures/zip64.zip"));
    assert_no_partial_tree(include_bytes!("../fixtures/streamed.zip"));
}

#[test]
fn reads_concatenated_xz_streams_and_limits_memory() {
    let parts: &[u8] = include_bytes!("../fixtures/parts.tar.xz");
    assert_is_tree(parts, 150, true);
    assert_is_tree(&[parts, &[0; 8]].concat(), 150, true);
    assert!(refused(&[parts, b"garb"].concat()).contains("damaged"));
    let greedy = refused(include_bytes!("../fixtures/greedy.tar.xz"));
    assert!(greedy.contains("memory"), "{greedy}");
}

#[test]
fn rejects_encrypted_archives() {
    let message = refused(include_bytes!("../fixtures/encrypted.zip"));
    assert!(message.contains("\"secret\" is encrypted"), "{message}");
}
