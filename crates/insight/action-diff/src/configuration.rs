//! Finds the build configuration in an output path: `k8-opt` in `bazel-out/k8-opt/bin/a.o`, or a
//! hash for Buck2. With that segment removed, an action can be recognised across configurations.

/// The parts of a path before and after its configuration.
pub fn around_configuration(path: &str) -> Option<(&str, &str)> {
    split(path).map(|(before, _, after)| (before, after))
}

/// The configuration in a path, such as `k8-opt`.
pub(crate) fn configuration(path: &str) -> Option<&str> {
    split(path).map(|(_, configuration, _)| configuration)
}

fn split(path: &str) -> Option<(&str, &str, &str)> {
    match path.split_once('/')? {
        (root @ "bazel-out", rest) => rest.split_once('/').map(|(name, rest)| (root, name, rest)),
        ("buck-out", rest) => {
            let is_hash = |segment: &&str| {
                segment.len() == 16 && segment.bytes().all(|byte| byte.is_ascii_hexdigit())
            };
            let hash = rest.split('/').find(is_hash)?;
            path.split_once(hash).map(|(before, after)| (before, hash, after))
        }
        _ => None,
    }
}
