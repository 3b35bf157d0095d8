//! Computes the column `shape`: a hash of an action's instance, target, mnemonic and output paths.
//! Unlike the action digest it survives edits to the sources, so it finds the previous version of
//! an action that missed the cache.

use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher, Hash};

use bbb_action_diff::around_configuration;
use bbb_rows::ActionRow;

/// A hash that is stored in rows, and so must not change between releases.
#[derive(Default)]
pub(crate) struct Fingerprint(blake3::Hasher);

impl Fingerprint {
    pub(crate) fn add(&mut self, part: impl AsRef<[u8]>) {
        self.0.update(part.as_ref()).update(&[0]);
    }

    /// 53 bits, which JSON readers keep exact. Never 0, which in rows means not known.
    pub(crate) fn finish(&self) -> u64 {
        let first = self.0.finalize().as_bytes().first_chunk().copied().unwrap_or_default();
        (u64::from_le_bytes(first) >> 11).max(1)
    }
}

/// A hash for use within this process.
pub(crate) fn hash(value: impl Hash) -> u64 {
    BuildHasherDefault::<DefaultHasher>::new().hash_one(value)
}

/// The shape of the row's action, given its sorted output paths. It is 0 if nothing identifies the
/// action.
pub(crate) fn shape<'a>(row: &ActionRow, paths: impl ExactSizeIterator<Item = &'a str>) -> u64 {
    if paths.len() == 0 && row.target.is_empty() {
        return 0;
    }
    let mut shape = Fingerprint::default();
    for part in [&row.instance, &row.target, &row.mnemonic] {
        shape.add(part);
    }
    for path in paths {
        let (before, after) = around_configuration(path).unwrap_or((path, ""));
        shape.add(before);
        shape.add(after);
    }
    shape.finish()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ignores_only_the_configuration_in_paths() {
        let of = |path| shape(&ActionRow::default(), [path].into_iter());
        assert_eq!(of("bazel-out/k8-opt/bin/a.o"), of("bazel-out/k8-dbg/bin/a.o"));
        assert_eq!(
            of("buck-out/v2/gen/0123456789abcdef/a"),
            of("buck-out/v2/gen/fedcba9876543210/a")
        );
        assert_ne!(of("bazel-out/k8-opt/bin/a.o"), of("bazel-out/k8-opt/bin/b.o"));
        assert_ne!(of("out/x/a.o"), of("out/y/a.o"));
        assert_eq!(shape(&ActionRow::default(), [].into_iter()), 0);
    }
}
