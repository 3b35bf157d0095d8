//! The rule for what a job inherits, from the runner's previous job or from a save: Bazel's state,
//! stores of downloads, and the paths that the job names with `--keep`.
//!
//! Nothing else may be added here. Nearly every other cache of a tool also holds products of the
//! project itself, with which a broken commit can pass (ADR 155).

use std::path::{Component, Path, PathBuf};

use bbb_platform::run::HOME;

/// Bazel's server names itself so, with its workspace after the parenthesis.
pub(crate) const BAZEL_SERVER: &str = "bazel(";

/// The arguments of Bazel's server that name its folders, each with what is kept of that folder.
const BAZEL_FOLDERS: [(&str, &str); 3] =
    [("--output_base=", ""), ("--install_base=", ""), ("--output_user_root=", "cache")];

/// Where an output base has what `bazel-bin` and `bazel-testlogs` show. A star is any name.
const BAZEL_PRODUCTS: &str = "execroot/*/bazel-out";

/// Where an output base can be in `~/.cache/bazel`. The last is the default.
const OUTPUT_BASES: [&str; 3] = ["", "*", "*/*"];

/// Java takes the home folder from `/etc/passwd`, which in an image may name one of the others.
const HOMES: [&str; 3] = [HOME, "/root", "/"];

/// A tool's own variable, and the folder in the home folder that this replaces.
type Place = (&'static str, &'static str);

const USER_CACHE: Place = ("XDG_CACHE_HOME", ".cache");

/// The stores whose entries a lock file names by their checksums. The unpacked copies beside them
/// are left out, because a job may have patched those.
const DOWNLOADS: [(Place, &[&str]); 5] = [
    (("CARGO_HOME", ".cargo"), &["registry/cache", "registry/index"]),
    (("GOPATH", "go"), &["pkg/mod/cache/download"]),
    (("GOMODCACHE", "go/pkg/mod"), &["cache/download"]),
    (("npm_config_cache", ".npm"), &["_cacache"]),
    (("PNPM_HOME", ".local/share/pnpm"), &["store"]),
];

/// Absolute paths as a command sees them.
#[derive(Clone, Default)]
pub(crate) struct KeptPaths {
    kept: Vec<PathBuf>,
    /// Patterns for what goes although it lies in a kept folder.
    exceptions: Vec<PathBuf>,
}

/// What becomes of a path.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Fate {
    /// It stays with all below it.
    Kept,
    /// It stays, but something below it may go.
    PartlyKept,
    /// It stays only if it is a folder in which something stays.
    AboveKept,
    Removed,
}

impl KeptPaths {
    /// What a job inherits whose command has this `environment`, and which has `named` these paths.
    pub(crate) fn new(environment: &[&(String, String)], named: &[String]) -> Self {
        let mut paths = Self::default();
        for (place, stores) in DOWNLOADS {
            for folder in folders_of(place, environment) {
                stores.iter().for_each(|store| paths.add(&folder.join(store)));
            }
        }
        for cache in folders_of(USER_CACHE, environment) {
            paths.add(&cache.join("bazelisk"));
            paths.add(&cache.join("bazel"));
            for base in OUTPUT_BASES {
                paths.leave_out_products(&cache.join("bazel").join(base));
            }
        }
        named.iter().for_each(|path| paths.add(path.as_ref()));
        paths
    }

    /// Adds the folders that the command line of a Bazel server names.
    pub(crate) fn add_bazel_server(&mut self, arguments: &[String]) {
        for argument in arguments {
            for (flag, part) in BAZEL_FOLDERS {
                if let Some(folder) = argument.strip_prefix(flag) {
                    self.add(&Path::new(folder).join(part));
                    self.leave_out_products(folder.as_ref());
                }
            }
        }
    }

    pub(crate) fn add(&mut self, path: &Path) {
        self.kept.push(normalized(path));
    }

    fn leave_out_products(&mut self, output_base: &Path) {
        self.exceptions.push(normalized(&output_base.join(BAZEL_PRODUCTS)));
    }

    pub(crate) fn fate(&self, path: &Path) -> Fate {
        if !self.kept.iter().any(|kept| path.starts_with(kept)) {
            let is_above = self.kept.iter().any(|kept| kept.starts_with(path));
            return if is_above { Fate::AboveKept } else { Fate::Removed };
        }
        let begins_alike = |pattern: &&PathBuf| {
            pattern.iter().zip(path).all(|(wanted, name)| wanted == name || wanted == "*")
        };
        let alike = self.exceptions.iter().filter(begins_alike);
        match alike.map(|pattern| pattern.iter().count()).min() {
            None => Fate::Kept,
            Some(length) if length > path.iter().count() => Fate::PartlyKept,
            Some(_) => Fate::Removed,
        }
    }
}

/// The absolute path without `.` and `..`.
pub(crate) fn normalized(path: &Path) -> PathBuf {
    let mut normal = PathBuf::from("/");
    for part in path.components() {
        match part {
            Component::Normal(name) => normal.push(name),
            Component::ParentDir => drop(normal.pop()),
            _ => {}
        }
    }
    normal
}

fn folders_of((variable, default): Place, environment: &[&(String, String)]) -> Vec<PathBuf> {
    let set = environment.iter().filter(|(name, value)| name == variable && value.starts_with('/'));
    let defaults = HOMES.iter().map(|home| Path::new(home).join(default));
    defaults.chain(set.map(|(_, value)| value.into())).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_job_inherits_bazels_state_without_its_products_downloads_and_what_it_names() {
        let cargo_home = ("CARGO_HOME".to_owned(), "/usr/local/cargo".to_owned());
        let mut paths = KeptPaths::new(&[&cargo_home], &["/build/checkout/in/../target/".into()]);
        paths.add_bazel_server(&["bazel(app)".into(), "--output_base=/tmp/base".into()]);
        for (path, fate) in [
            ("/build/.cache", Fate::AboveKept),
            ("/build/.cache/go-build", Fate::Removed),
            ("/build/.cache/bazel/_bazel_build/0a/execroot/_main", Fate::PartlyKept),
            ("/build/.cache/bazel/_bazel_build/0a/execroot/_main/bazel-out", Fate::Removed),
            ("/build/.cache/bazel/_bazel_build/0a/external", Fate::Kept),
            ("/tmp/base/execroot/_main/bazel-out/k8-opt/bin", Fate::Removed),
            ("/tmp/base/server", Fate::Kept),
            ("/usr/local/cargo/registry/cache/a.crate", Fate::Kept),
            ("/usr/local/cargo/registry/src", Fate::Removed),
            ("/build/checkout/target", Fate::Kept),
            ("/build/checkout/targets", Fate::Removed),
        ] {
            assert_eq!(paths.fate(path.as_ref()), fate, "{path}");
        }
    }
}
