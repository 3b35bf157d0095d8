//! The indexes, manifests and configurations of images, and Docker's `config.json`.

#![no_main]

use std::collections::HashSet;

use bbb_registry::{DockerAuths, Manifest, parse_entrypoint, parse_environment};
use libfuzzer_sys::fuzz_target;

fuzz_target!(|bytes: &[u8]| {
    let document = match Manifest::parse(bytes) {
        Ok(Manifest::Index(index)) => index.choose("amd64"),
        Ok(Manifest::Image { config, .. }) => Ok(config),
        Err(error) => Err(error),
    };
    assert!(Manifest::parse_any(bytes).is_ok() || document.is_err());
    match document {
        Ok(digest) => assert!(digest.size_bytes() <= 4 << 20),
        Err(error) => assert!(!error.to_string().contains(char::is_control)),
    }
    let mut names = HashSet::new();
    assert_ne!(parse_entrypoint(bytes), Some(vec![String::new()]));
    for (name, value) in parse_environment(bytes, "amd64").unwrap_or_default() {
        assert!(!name.is_empty() && !name.contains(['=', '\0']) && !value.contains('\0'));
        assert!(names.insert(name));
    }
    let _ = DockerAuths::parse(bytes);
});
