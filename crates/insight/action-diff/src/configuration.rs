//! Finds the build configuration in an output path: `k8-opt` in `bazel-out/k8-opt/bin/a.o`, or a
//! hash for Buck2. With that segment removed, an action can be recognised across configurations.
//! Buck2's paths also tell the target.

/// The parts of a path before and after its configuration.
pub fn around_configuration(path: &str) -> Option<(&str, &str)> {
    split(path).map(|(before, _, after)| (before, after))
}

/// The configuration in a path, such as `k8-opt`.
pub(crate) fn configuration(path: &str) -> Option<&str> {
    split(path).map(|(_, configuration, _)| configuration)
}

/// The target of a path like `buck-out/v2/art/CELL/HASH/PACKAGE/__NAME__/a.o`. The hash is absent
/// in a content-based path, and there are two for a toolchain.
///
/// A folder of the package that both begins and ends with `__` is taken for the target: its path
/// looks like that of a target with an output folder such as `__objects__`.
pub fn buck2_target(path: &str) -> Option<String> {
    let segments = Vec::from_iter(path.strip_prefix("buck-out/")?.split('/'));
    let [_, "art" | "gen", cell, rest @ ..] = &segments[..] else { return None };
    let rest = if rest.first()?.split('-').all(is_hash) { &rest[1..] } else { rest };
    let first = rest.iter().position(|it| it.starts_with("__"))?;
    let last = first + rest[first..].iter().position(|it| it.ends_with("__"))?;
    let at = rest[..=last].iter().rposition(|it| it.starts_with("__"))?;
    let package = rest[..at].join("/");
    let inner = rest[at..].join("/");
    let (name, _) = inner.strip_prefix("__")?.split_once("__/")?;
    Some(format!("{cell}//{package}:{name}"))
}

fn is_hash(text: &str) -> bool {
    text.len() == 16 && text.bytes().all(|byte| byte.is_ascii_hexdigit())
}

fn split(path: &str) -> Option<(&str, &str, &str)> {
    match path.split_once('/')? {
        (root @ "bazel-out", rest) => rest.split_once('/').map(|(name, rest)| (root, name, rest)),
        ("buck-out", rest) => {
            let hash = rest.split('/').find(|it| is_hash(it))?;
            path.split_once(hash).map(|(before, after)| (before, hash, after))
        }
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::buck2_target;

    proptest::proptest! {
        #[test]
        fn a_path_of_buck2_tells_its_target(
            hashes in "([0-9a-f]{16}(-[0-9a-f]{16})?/)?",
            package in "([g-z][a-z_]{0,4}/){0,2}((__)?[g-z]{1,4}/){0,2}",
            name in "[a-z][a-z_.-]{0,4}[a-z](/[a-z])?",
        ) {
            let path = format!("buck-out/v2/art/shop/{hashes}{package}__{name}__/__objects__/a.o");
            let label = format!("shop//{}:{name}", package.trim_end_matches('/'));
            assert_eq!(buck2_target(&path), Some(label));
            assert_eq!(buck2_target(&path.replacen("art", "art-anon", 1)), None);
        }
    }
}
