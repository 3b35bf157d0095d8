//! The option `--platform`. It takes only the properties that choose a runner's worker and memory,
//! so it cannot replace one that `run` sets.

use bbb_platform::{
    decimal,
    names::{ARCH, MEMORY, POOL},
};

/// A smaller value lacks its unit.
const MIN_MEMORY_BYTES: u128 = 16 << 20;

/// Returns the name in its usual spelling, and the value.
pub(super) fn parse(text: &str) -> Result<(&'static str, String), &'static str> {
    let (name, value) = text.split_once('=').unwrap_or((text, ""));
    let name = [ARCH, POOL, MEMORY].into_iter().find(|known| known.eq_ignore_ascii_case(name));
    let name = name.ok_or("the name must be Arch, Pool or memory")?;
    let value = value.trim();
    if name == MEMORY && decimal::bytes(value).is_none_or(|bytes| bytes.ceil() < MIN_MEMORY_BYTES) {
        return Err("give at least 16MiB, as in memory=8GiB");
    }
    if value.is_empty() || value.contains(char::is_control) {
        return Err("give a value, as in Arch=arm64 or Pool=large");
    }
    Ok((name, value.to_owned()))
}
