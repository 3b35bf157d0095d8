//! The real git reads what this crate writes.

use std::{fs, path::Path, process::Command};

use proptest::{collection::btree_set, prelude::*};

use super::*;

fn git(folder: &Path, words: &[&str]) -> Vec<u8> {
    let output = Command::new("git").current_dir(folder).args(words).output().unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    output.stdout
}

fn repository(format: ObjectFormat) -> tempfile::TempDir {
    let folder = tempfile::tempdir().unwrap();
    git(folder.path(), &["init", &format!("--object-format={format:?}").to_lowercase()]);
    folder
}

fn any_format() -> impl Strategy<Value = ObjectFormat> {
    prop_oneof![Just(ObjectFormat::Sha1), Just(ObjectFormat::Sha256)]
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(16))]

    #[test]
    fn git_lists_the_entries_of_an_index(
        paths in btree_set("[a-zé \t\n.-]{1,9}x(/[a-z]{4090})?", 1..5),
        mode in prop::sample::select(&[mode::FILE, mode::EXECUTABLE, mode::SYMLINK, mode::SUBMODULE][..]),
        format in any_format(),
        (stage, skips_worktree, tag) in prop_oneof![Just((0, false, 'H')), Just((0, true, 'S')), Just((2, false, 'M'))],
        assumes_unchanged: bool,
    ) {
        let (folder, object) = (repository(format), format.blob_id(b"content"));
        let flags = Flags { stage, skips_worktree, assumes_unchanged, intends_to_add: false };
        let entry = |path: &String| IndexEntry {
            entry: Entry { path: path.clone(), mode, object, flags },
            stat: FileStat::default(),
        };
        let index = encode_index(format, paths.iter().rev().map(entry).collect());
        fs::write(folder.path().join(".git/index"), index).unwrap();
        let tag = if assumes_unchanged { tag.to_ascii_lowercase() } else { tag };
        let record = |path| format!("{tag} {mode:o} {object} {stage}\t{path}\0");
        let listed = git(folder.path(), &["ls-files", "-z", "-v", "--stage"]);
        prop_assert_eq!(String::from_utf8(listed).unwrap(), paths.iter().map(record).collect::<String>());
    }

    #[test]
    fn git_verifies_a_pack_and_finds_its_blobs(
        sizes in btree_set(prop_oneof![0..40usize, 0..200_000usize], 1..6),
        format in any_format(),
    ) {
        let folder = repository(format);
        let content = |size| Vec::from_iter((0..size).map(|index: usize| (index * 7 % 251) as u8));
        let mut bytes = Vec::new();
        let mut pack = PackWriter::new(format, sizes.len() as u32, &mut bytes).unwrap();
        let mut add = |size: &usize| {
            let pieces = content(*size);
            let fill = |sink: &mut dyn std::io::Write| pieces.chunks(70_000).try_for_each(|it| sink.write_all(it));
            pack.add(*size as u64, fill).unwrap()
        };
        let ids = Vec::from_iter(sizes.iter().map(&mut add));
        let index = pack.finish().unwrap();
        let path = format!(".git/objects/pack/{}", index.name);
        fs::write(folder.path().join(format!("{path}.pack")), bytes).unwrap();
        fs::write(folder.path().join(format!("{path}.idx")), index.bytes).unwrap();
        git(folder.path(), &["fsck", "--full"]);
        for (size, id) in sizes.into_iter().zip(ids) {
            prop_assert_eq!(git(folder.path(), &["cat-file", "blob", &id.to_string()]), content(size));
            prop_assert_eq!(id, format.blob_id(&content(size)));
        }
    }

    #[test]
    fn only_the_text_of_an_id_is_an_id(text in "[0-9a-f]{38,42}|[0-9a-f]{62,66}|.*") {
        let parsed = text.parse::<ObjectId>().ok().map(String::from);
        prop_assert_eq!(parsed, matches!(text.len(), 40 | 64).then_some(text).filter(|it| const_hex::check_raw(it)));
    }
}
