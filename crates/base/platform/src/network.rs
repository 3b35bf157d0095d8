//! The properties that give an action the host's network, or by which a worker forbids it.

use crate::{
    names::NETWORK,
    table::{FALSE, Rule, Setting, is_one_of, rule},
};

/// The requirement of every action that asks for the host's network, in any spelling.
pub(crate) const REQUIRED: (&str, &str) = (NETWORK, "on");

/// The values that ask for ports of the action's own, as in Docker's bridge network.
pub(crate) const BRIDGED: &[&str] = &["standard", "bridge", "external"];

/// Whether a value of `network` or `dockerNetwork` asks for the host's network. The error lists the
/// valid values.
pub(crate) fn parse(value: &str) -> Result<bool, &'static str> {
    if is_one_of(value, &["on", "host"]) || is_one_of(value, BRIDGED) {
        Ok(true)
    } else if is_one_of(value, &["off", "none"]) {
        Ok(false)
    } else {
        Err("on or off")
    }
}

/// Whether a worker that offers `name=value` gives no action the host's network.
///
/// # Errors
/// With the valid values, if the property is about the network and its value is not understood.
pub fn forbids_network(name: &str, value: &str) -> Result<bool, &'static str> {
    let name = name.trim();
    match rule(name) {
        _ if value.trim().is_empty() => Ok(false),
        Some(Rule::Obey(Setting::Network)) => parse(value).map(|is_on| !is_on),
        Some(Rule::Obey(Setting::BlockNetwork)) => Ok(!is_one_of(value, FALSE)),
        // `Network=fast` is a label, but `Network=off` must not leave the network open.
        _ => Ok(name.eq_ignore_ascii_case(NETWORK) && parse(value) == Ok(false)),
    }
}
