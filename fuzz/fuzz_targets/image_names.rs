//! References to images, the values of `--registry_mirror` and `--allowed_images`, and a registry's
//! challenge.

#![no_main]

use bbb_registry::{AllowedImages, Challenge, Mirror, Reference};
use libfuzzer_sys::fuzz_target;

fuzz_target!(|text: &str| {
    if let Ok(reference) = text.parse::<Reference>() {
        let repository: AllowedImages = reference.name().parse().unwrap();
        assert!(repository.contains(&reference));
        assert_eq!(reference.to_string().parse(), Ok(reference));
    }
    if let Ok(mirror) = text.parse::<Mirror>() {
        assert_eq!(mirror.to_string().parse(), Ok(mirror));
    }
    if let Ok(allowed) = text.parse::<AllowedImages>() {
        assert_eq!(allowed.to_string().parse(), Ok(allowed));
    }
    if let Some(Challenge::Bearer { realm, .. }) = Challenge::parse([text]) {
        assert!(realm.len() < text.len());
    }
});
