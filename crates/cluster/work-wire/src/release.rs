//! Which releases may work with this one. Nodes and workers mix only with the last release.

use semver::Version;

const OLDEST: Version = Version::new(0, 7, 0);

/// Whether `version`, such as `1.2.3+0123abcd`, names a release that cannot work with this one.
pub fn is_too_old(version: &str) -> bool {
    Version::parse(version).is_ok_and(|version| version < OLDEST)
}

/// Whether `version` names an earlier release than `other`. The commit does not count.
pub fn is_older(version: &str, other: &str) -> bool {
    let both = Version::parse(version).ok().zip(Version::parse(other).ok());
    both.is_some_and(|(version, other)| version.cmp_precedence(&other).is_lt())
}

/// The line that refuses a node of such a release.
pub fn node_refusal(name: &str, version: &str) -> String {
    format!(
        "{name} runs {version}, and a rolling upgrade needs {OLDEST} or later: stop all nodes and \
         workers, and start the new version on the same disks and bucket"
    )
}

/// The line that refuses a worker of such a release.
pub fn worker_refusal() -> String {
    format!("the cluster takes only workers of {OLDEST} or later; upgrade this one")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn releases_are_compared_by_their_numbers() {
        for version in ["0.1.0", "0.6.0", "0.6.0+044be66f", "0.6.12"] {
            assert!(is_too_old(version), "{version}");
        }
        for version in ["0.7.0", "0.7.0+b8699646", "0.10.0", "1.0.0", env!("CARGO_PKG_VERSION")] {
            assert!(!is_too_old(version), "{version}");
        }
        assert!(is_older("0.9.0+f", "0.10.0+a") && !is_older("0.7.0+a", "0.7.0+f"));
    }
}
