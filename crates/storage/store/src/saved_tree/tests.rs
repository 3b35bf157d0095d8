use std::collections::BTreeMap;

use proptest::prelude::*;

use super::*;

type Files = BTreeMap<PathBuf, Vec<u8>>;

/// The items of these files, the encoded save, and the blobs with the files' content.
fn save(files: &Files) -> (Vec<Item>, EncodedSave, HashMap<Digest, Bytes>) {
    let mut items = BTreeMap::from([(PathBuf::new(), EntryKind::Folder)]);
    let (mut bundler, mut bundles, mut blobs) = (Bundler::default(), Vec::new(), HashMap::new());
    for (path, content) in files {
        let digest = Digest::of(Function::Sha256, content);
        items.extend(path.ancestors().map(|folder| (folder.to_owned(), EntryKind::Folder)));
        items.insert(path.clone(), EntryKind::File { digest, is_executable: content.len() == 1 });
        if is_bundled(digest) {
            bundles.extend(bundler.add(digest, content));
        } else if !digest.is_empty() {
            blobs.insert(digest, content.clone().into());
        }
    }
    bundles.extend(bundler.finish());
    let contents = bundles.iter().map(|bundle| bundle.digest).collect();
    blobs.extend(bundles.into_iter().map(|bundle| (bundle.digest, bundle.bytes.into())));
    let items = Vec::from_iter(items);
    let encoded = encode(&items, contents, [].into_iter());
    (items, encoded, blobs)
}

fn all_blobs(files: &Files) -> HashMap<Digest, Bytes> {
    let (_, encoded, mut blobs) = save(files);
    blobs.extend(encoded.blobs);
    blobs
}

fn listing(items: &[(u32, &str, Option<&str>)]) -> Vec<u8> {
    let item = |&(depth, name, target): &(u32, &str, Option<&str>)| StoredItem {
        depth,
        name: name.to_owned(),
        target: target.map(str::to_owned),
        ..StoredItem::default()
    };
    StoredListing { items: items.iter().map(item).collect() }.encode_to_vec()
}

#[test]
fn small_files_share_blobs_and_a_new_one_changes_few() {
    let file = |number: u32| {
        (format!("d{}/f{number}", number / 4).into(), format!("{number:400}").into_bytes())
    };
    let mut files = Files::from_iter((0..10_000).map(file));
    let before = all_blobs(&files);
    assert!(before.len() < 120, "{}", before.len());
    files.insert("d1000/new".into(), b"new".into());
    let after = all_blobs(&files);
    // Up to two bundles of files and two of the listing, the attributes, a folder and the root.
    assert!(after.keys().filter(|blob| !before.contains_key(blob)).count() <= 7);
}

#[test]
fn a_listing_that_could_write_outside_or_twice_is_refused() {
    let decode = |items, max_items| decode_listing([&*listing(items)].into_iter(), max_items);
    let sound = [(1, "a", None), (2, "b", Some("/etc")), (1, "a.b", None)];
    assert_eq!(decode(&sound, 4).unwrap()[2], ("a/b".into(), EntryKind::Symlink("/etc".into())));
    assert_eq!(decode(&sound, 3), None);
    for items in [
        &[(1, "..", None)][..],
        &[(1, "a/b", None)],
        &[(0, "a", None)],
        &[(2, "a", None)],
        &[(1, "a", Some("/etc")), (2, "b", None)],
        &[(1, "a", Some("/etc")), (1, "a", None)],
        &[(1, "a", Some("/etc")), (1, "b", None), (1, "a", None)],
    ] {
        assert_eq!(decode(items, 9), None, "{items:?}");
    }
}

proptest! {
    #[test]
    fn a_save_gives_its_files_back_and_its_root_keeps_them(
        sizes in prop::collection::btree_map(
            "([ab.]{0,2}d/){0,3}[ab.]{0,2}f",
            (0..3_u8, prop_oneof![0..3_usize, 0..20_000_usize, 16_383..16_386_usize]),
            0..60,
        ),
    ) {
        let files = sizes.into_iter().map(|(path, (byte, size))| (path.into(), vec![byte; size]));
        let files = Files::from_iter(files);
        let (items, encoded, contents) = save(&files);
        let mut stored = HashMap::new();
        let decode = |digest| bbb_reapi::Directory::decode(Function::Sha256, &encoded.blobs[&digest]);
        for folder in decode(encoded.root)?.directories {
            for file in decode(folder.digest)?.files {
                let blob = contents.get(&file.digest).or(encoded.blobs.get(&file.digest));
                stored.insert(file.digest, &blob.unwrap()[..]);
            }
        }

        let layout = attributes::decode(&encoded.blobs[&encoded.attributes]).unwrap().layout.unwrap();
        prop_assert!(layout.is_within(items.len()));
        let listed = decode_listing(layout.listing.iter().map(|bundle| stored[bundle]), items.len());
        prop_assert_eq!(listed.as_ref(), Some(&items));
        let places = layout.places(&items).unwrap();
        for content in files.values().filter(|content| !content.is_empty()) {
            let file = Digest::of(Function::Sha256, content);
            let read = match places.get(&file) {
                Some(place) => place.content(file, stored[&place.bundle]).unwrap(),
                None => stored[&file],
            };
            prop_assert_eq!(read, content);
        }
    }

    #[test]
    fn any_listing_is_refused_or_safe(
        items in prop::collection::vec((0..4_u32, "[ab./]{0,2}", prop::option::of("t")), 0..5),
    ) {
        let items = Vec::from_iter(items.iter().map(|(depth, name, target)| (*depth, &**name, target.as_deref())));
        check_listing(&listing(&items));
    }
}
