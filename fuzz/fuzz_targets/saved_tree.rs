//! Any bytes are refused as the listing of a save, or give paths that are safe to write. They are
//! also read as the blob of its attributes.
#![no_main]

use bbb_store::{attributes, saved_tree};
use libfuzzer_sys::fuzz_target;

fuzz_target!(|bytes: &[u8]| {
    saved_tree::check_listing(bytes);
    if let Some(list) = attributes::decode(bytes) {
        let mut items = list.items.iter().enumerate();
        assert!(items.all(|(index, item)| item.hard_link.is_none_or(|first| first < index)));
    }
});
