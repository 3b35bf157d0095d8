//! The list of what a runner keeps when it passes to another job. Folders with `CACHEDIR.TAG` stay
//! too, wherever they are in the home folder or in `/tmp`.

use std::path::Path;

use bbb_platform::run::HOME;

use crate::run::persistent::root::leftovers::{Keep, KeptPaths};

/// Bazel's server names itself so, with its workspace after the parenthesis.
pub(super) const BAZEL_SERVER: &str = "bazel(";

/// The arguments of Bazel's server that name its folders, each with what is kept of that folder.
const BAZEL_FOLDERS: [(&str, &str); 3] =
    [("--output_base=", ""), ("--install_base=", ""), ("--output_user_root=", "cache")];

/// Java takes the home folder from `/etc/passwd`, which in an image may name one of the others.
const HOMES: [&str; 3] = [HOME, "/root", "/"];

/// The tool's own variable, its default folder in the home folder, and the caches in there.
const CACHES: [(&str, &str, &[&str]); 14] = [
    ("XDG_CACHE_HOME", ".cache", &[""]),
    ("CARGO_HOME", ".cargo", &["registry", "git"]),
    ("GOPATH", "go", &["pkg/mod", "pkg/sumdb"]),
    ("GOMODCACHE", "go/pkg/mod", &[""]),
    ("npm_config_cache", ".npm", &["_cacache"]),
    ("PNPM_HOME", ".local/share/pnpm", &["store"]),
    ("YARN_GLOBAL_FOLDER", ".yarn/berry", &["cache"]),
    ("BUN_INSTALL", ".bun", &["install/cache"]),
    ("MAVEN_CONFIG", ".m2", &["repository", "wrapper"]),
    ("GRADLE_USER_HOME", ".gradle", &["caches", "wrapper"]),
    ("NUGET_PACKAGES", ".nuget/packages", &[""]),
    ("PUB_CACHE", ".pub-cache", &["hosted", "git"]),
    ("COMPOSER_HOME", ".composer", &["cache"]),
    ("CCACHE_DIR", ".ccache", &[""]),
];

/// These tools build an environment from a list of packages, and use it only for an equal list.
const CACHES_OF_ENVIRONMENTS: [&str; 3] = [".cache/bazel", ".cache/pre-commit", ".cache/uv"];

/// The caches for a command with this `environment`, the `named` paths, and the folders of the
/// Bazel servers with these command lines.
pub(super) fn kept_paths<'a>(
    environment: impl Iterator<Item = &'a (String, String)>,
    named: &[String],
    bazel_servers: &[Vec<String>],
) -> KeptPaths {
    let mut kept = KeptPaths::default();
    let environment = Vec::from_iter(environment);
    for (variable, default, caches) in CACHES {
        let set =
            environment.iter().filter(|(name, value)| name == variable && value.starts_with('/'));
        let folders = HOMES.iter().map(|home| Path::new(home).join(default));
        for folder in folders.chain(set.map(|(_, value)| value.into())) {
            for cache in caches {
                kept.add(&folder.join(cache), Keep::WithoutEnvironments);
            }
        }
    }
    let of_bazel = bazel_servers.iter().flatten().flat_map(|argument| {
        let folder = |(flag, part)| Some(Path::new(argument.strip_prefix(flag)?).join(part));
        BAZEL_FOLDERS.into_iter().filter_map(folder)
    });
    let whole = CACHES_OF_ENVIRONMENTS.iter().map(|cache| Path::new(HOME).join(cache));
    for path in whole.chain(of_bazel).chain(named.iter().map(Into::into)) {
        kept.add(&path, Keep::Whole);
    }
    kept
}
