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
    fn git_writes_the_same_trees_and_reads_their_pack(
        paths in btree_set("(a[.0-]?/){0,3}a[.0-]?x", 0..12),
        format in any_format(),
    ) {
        let ([written, read], object) = ([(); 2].map(|()| repository(format)), format.blob_id(b""));
        let entry = |path: &String| IndexEntry {
            entry: Entry { path: path.clone(), mode: mode::FILE, object, flags: Flags::default() },
            stat: FileStat::default(),
        };
        let index = encode_index(format, paths.iter().map(entry).collect());
        fs::write(written.path().join(".git/index"), index).unwrap();
        let mut trees = IndexTrees::new(format);
        paths.iter().for_each(|path| trees.add(path, mode::FILE, object));
        let trees = trees.finish();
        let root = trees.last().unwrap().0.to_string();
        prop_assert_eq!(git(written.path(), &["write-tree", "--missing-ok"]), format!("{root}\n").into_bytes());
        let (trees, mut bytes) = (std::collections::BTreeMap::from_iter(trees), Vec::new());
        let mut pack = PackWriter::new(format, trees.len() as u32, &mut bytes).unwrap();
        trees.iter().for_each(|(id, content)| pack.add_tree(*id, content).unwrap());
        let index = pack.finish().unwrap();
        let path = read.path().join(".git/objects/pack").join(index.name);
        fs::write(path.with_extension("pack"), bytes).unwrap();
        fs::write(path.with_extension("idx"), index.bytes).unwrap();
        let listed = String::from_utf8(git(read.path(), &["ls-tree", "-r", "--name-only", &root])).unwrap();
        prop_assert_eq!(Vec::from_iter(listed.lines()), Vec::from_iter(&paths));
    }

    #[test]
    fn git_ignores_the_same_files(
        folders in prop::collection::vec(
            prop::collection::vec(r"!?/?(\*\*/)?(a|b|-|\*|\?|/|/\*\*/|\[!?[a\]]-?[b-]?\]|\[\[:alpha:\]\]|\\[ a]|\[){1,3}(/\*\*|/| |\r)?", 1..4),
            40,
        ),
    ) {
        const PATHS: [&str; 9] = ["b", "ab", "-", "a ", "a/a", "a/ba", "a/b/a", "ba/b", "]/a/b/b"];
        let (folder, mut expected) = (repository(ObjectFormat::Sha1), Vec::new());
        for (number, lines) in folders.iter().enumerate() {
            let (top, text) = (folder.path().join(number.to_string()), lines.join("\n"));
            let rules = IgnoreRules::parse(text.as_bytes());
            for path in PATHS {
                fs::create_dir_all(top.join(path).parent().unwrap()).unwrap();
                fs::write(top.join(path), "").unwrap();
                let around = path.match_indices('/').map(|(end, _)| (&path[..end], true));
                let mut steps = around.chain([(path, false)]);
                if !steps.any(|(path, is_folder)| rules.ignores(path.as_bytes(), is_folder) == Some(true)) {
                    expected.push(format!("{number}/{path}"));
                }
            }
            fs::write(top.join(".gitignore"), text).unwrap();
        }
        let listed = git(folder.path(), &["ls-files", "-z", "-o", "--exclude-per-directory=.gitignore", "-x.gitignore"]);
        expected.sort();
        prop_assert_eq!(Vec::from_iter(str::from_utf8(&listed).unwrap().split_terminator('\0')), expected);
    }

    #[test]
    fn a_bundle_gives_its_members_back_and_no_bytes_panic(
        files: Vec<(Vec<u8>, bool, Option<u64>)>,
        name in "[^\\x00]{1,9}",
        junk in "([x-] [0-9]{1,20} (-|[0-9]{1,40}) a\\x00.{0,3}){0,3}",
    ) {
        let (mut bundle, mut expected) = (Vec::new(), Vec::new());
        for (content, is_executable, time) in &files {
            let modified = time.map(|it| std::time::UNIX_EPOCH + std::time::Duration::from_nanos(it));
            let member = Member { name: &name, size_bytes: content.len() as u64, is_executable: *is_executable, modified };
            let before = bundle.len();
            member.write_line(&mut bundle);
            expected.push((member, bundle.len()..bundle.len() + content.len()));
            bundle.extend(content);
            prop_assert!((bundle.len() - before) as u64 <= member.max_bytes());
        }
        prop_assert_eq!(Member::all_in(&bundle), Some(expected));
        prop_assert!(bundle.pop().is_none() || Member::all_in(&bundle).is_none());
        prop_assert!(Member::all_in(junk.as_bytes()).iter().flatten().all(|(_, range)| range.end <= junk.len()));
    }

    #[test]
    fn only_the_text_of_an_id_is_an_id(text in "[0-9a-f]{38,42}|[0-9a-f]{62,66}|.*") {
        let parsed = text.parse::<ObjectId>().ok().map(String::from);
        prop_assert_eq!(parsed, matches!(text.len(), 40 | 64).then_some(text).filter(|it| const_hex::check_raw(it)));
    }
}
