//! The paths that an action's Docker daemon sends to the worker's proxy.

#![no_main]

use bbb_docker::Route;
use bbb_registry::Version;
use libfuzzer_sys::fuzz_target;

fuzz_target!(|path: &str| {
    match Route::parse("registry.test", path) {
        Route::Manifest(reference) => {
            let name = reference.name();
            let repository = name.strip_prefix("registry.test/").unwrap();
            assert_eq!(path, format!("/v2/{repository}/manifests/{}", reference.version()));
        }
        Route::Blob(hash) => assert!(path.ends_with(&format!("/blobs/{}", Version::Digest(hash)))),
        _ => {}
    }
});
