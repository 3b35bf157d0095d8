//! The properties that a worker offers implicitly, besides its `--platform`, and the internal ones
//! with which the cluster routes actions by worker pool and exec root.

use crate::{
    external::{ADMITTED_BY, WRONG_DEFAULT_IMAGE},
    matching::{Routing, routing, satisfies},
    names::{ARCH, INPUT_ROOT, ISA, OS_FAMILY, POOL},
    secrets::TAKES_SECRETS,
};

/// A worker with `--pool` offers this pair, and gets only the actions that name its pool.
pub const DEDICATED: (&str, &str) = ("bbb-pool", "dedicated");

/// The actions of a cache whose exec root is not `/build` require this pair, which workers of 0.2.0
/// do not offer. The value is that exec root.
pub const UNIQUE_EXEC_ROOT: (&str, &str) = ("bbb-exec-root", "/bbb-exec-root");

/// Whether only the cluster sets this property. Clients cannot, and people are not shown it.
pub fn is_internal(name: &str) -> bool {
    [ADMITTED_BY, DEDICATED.0, TAKES_SECRETS.0, UNIQUE_EXEC_ROOT.0, WRONG_DEFAULT_IMAGE.0]
        .contains(&name)
}

/// Whether a worker that offers this pair may run actions that require [`UNIQUE_EXEC_ROOT`]. It
/// must not fall back to `/build`. That holds if it knows the new path, if its operator has set an
/// input root, or if it is a Mac, which mounts no exec root.
pub(crate) fn satisfies_unique_exec_root(offered @ (name, _): (&str, &str)) -> bool {
    offered == UNIQUE_EXEC_ROOT || name == INPUT_ROOT || satisfies(offered, (OS_FAMILY, "macos"))
}

/// The properties that a worker adds to those of its `--platform`, for its `--pool` flags and for
/// what every worker does.
pub fn implied_offers<'a>(
    platform: impl Iterator<Item = (&'a str, &'a str)> + Clone,
    pools: &'a [String],
) -> impl Iterator<Item = (&'a str, &'a str)> {
    let has_isa = platform.clone().any(|(name, _)| name.eq_ignore_ascii_case(ISA));
    let architectures =
        platform.filter(move |(name, _)| !has_isa && name.eq_ignore_ascii_case(ARCH));
    let is_named = |pool: &String| routing(POOL, pool) == Routing::Required;
    let is_dedicated = !pools.is_empty() && pools.iter().all(is_named);
    (architectures.map(|(_, architecture)| (ISA, architecture)))
        .chain(pools.iter().filter(move |pool| is_named(pool)).map(|pool| (POOL, pool.as_str())))
        .chain(is_dedicated.then_some(DEDICATED))
        .chain([TAKES_SECRETS, UNIQUE_EXEC_ROOT])
}

/// Reads a value of `--pool`.
///
/// # Errors
/// With advice, if it is not one name.
pub fn parse_pool(text: &str) -> Result<String, &'static str> {
    let name = text.trim();
    if name.is_empty() || name.contains([',', '=']) {
        return Err("use one name, like arm, and repeat the flag for more");
    }
    Ok(name.to_owned())
}
