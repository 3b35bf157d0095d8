//! The properties that a worker offers implicitly, besides its `--platform`.

use crate::{
    internal::{DEDICATED, UNIQUE_EXEC_ROOT},
    matching::{Routing, routing},
    names::{ARCH, ISA, POOL},
    options::{ActionOptions, InvalidProperty, Resources},
    secrets::TAKES_SECRETS,
    table::{Rule, rule},
};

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

/// The processors and the memory that a worker offers by the properties with which actions reserve
/// them, as in `--platform=memory_kb=500000`.
///
/// # Errors
/// If such a property has no valid amount.
pub fn offered_capacity<'a>(
    platform: impl Iterator<Item = (&'a str, &'a str)>,
) -> Result<Resources, InvalidProperty> {
    let amounts = platform.filter(|(name, _)| matches!(rule(name), Some(Rule::Reserve(_))));
    let amounts: Vec<_> =
        amounts.map(|(name, value)| (name.to_owned(), value.to_owned())).collect();
    Ok(ActionOptions::parse(&amounts)?.estimate)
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
