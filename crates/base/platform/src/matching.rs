//! Which workers may run an action that has a given platform property. A worker *offers*
//! properties by `--platform`; the scheduler compares them with those that an action requires.

use crate::{
    names::{NETWORK, is_own_property},
    network::{self, forbids_network},
    options::Options,
    table::{EDITS_COMMAND, FALSE, Rule, is_one_of, rule},
};

/// Each list names one architecture.
const ARCHITECTURES: [&[&str]; 2] =
    [&["x86_64", "x86-64", "amd64"], &["aarch64", "arm64", "arm-a64"]];

const NO_NETWORK: &str = "is forbidden on workers that have --platform=network=off";

/// How a property restricts the choice of worker.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Routing {
    /// Only a worker that offers the property may run the action. Unsupported features belong here, so that an
    /// operator can declare that a worker has them.
    Required,
    /// A hint. If some workers offer exactly this pair, they run the action; otherwise any worker does.
    IfOffered,
    /// The property plays no part in scheduling.
    Never,
}

/// How the property `name=value` restricts the choice of worker.
pub fn routing(name: &str, value: &str) -> Routing {
    let Some(rule) = rule(name) else { return Routing::Required };
    let is_required = match rule {
        _ if (name, value) == network::REQUIRED => true,
        Rule::Credential => return Routing::Never,
        _ if is_own_property(name) || value.trim().is_empty() => return Routing::Never,
        Rule::Obey(_) | Rule::Reserve(_) | Rule::Ignore => false,
        Rule::MatchHost => true,
        Rule::Match { unset, .. } => !is_one_of(value, &[unset]),
        Rule::Refuse { except, .. } => !is_one_of(value, except),
        Rule::RefuseValue { value: refused, .. } => is_one_of(value, &[refused]),
        Rule::RefuseCommandEdit => !is_one_of(value, FALSE),
    };
    if is_required { Routing::Required } else { Routing::IfOffered }
}

/// The properties of an action that the scheduler gets. `options` are those parsed from `properties`.
pub fn requirement<'a>(
    properties: impl Iterator<Item = (&'a str, &'a str)>,
    options: &Options,
) -> impl Iterator<Item = (&'a str, &'a str)> {
    // Several properties can set the network. `options` holds their outcome, which is added in one spelling.
    let routed = properties
        .filter(|(name, value)| *name != NETWORK && routing(name, value) != Routing::Never);
    routed.chain((options.network == Some(true)).then_some(network::REQUIRED))
}

/// Whether a worker with the properties `offered` satisfies one required property. Every worker gives the host's network
/// unless it forbids it.
pub fn is_satisfied<'a>(
    mut offered: impl Iterator<Item = (&'a str, &'a str)>,
    required: (&str, &str),
) -> bool {
    if required == network::REQUIRED {
        return !offered.any(|(name, value)| forbids_network(name, value) == Ok(true));
    }
    offered.any(|offered| satisfies(offered, required))
}

/// Whether a name and value that a worker offers satisfy those that an action requires.
pub fn satisfies(offered: (&str, &str), required: (&str, &str)) -> bool {
    if !offered.0.eq_ignore_ascii_case(required.0) {
        return false;
    }
    match rule(required.0) {
        None => offered == required,
        Some(Rule::MatchHost) => is_same_host(offered.1, required.1),
        Some(_) => offered.1 == required.1,
    }
}

/// What to tell the user when no worker offers `name=value`: the rest of a sentence that starts with the name.
pub fn advice(name: &str, value: &str) -> Option<&'static str> {
    if routing(name, value) != Routing::Required {
        return None;
    }
    match rule(name)? {
        _ if name == NETWORK => Some(NO_NETWORK),
        Rule::Match { advice, .. } => advice,
        Rule::Refuse { reason, .. } | Rule::RefuseValue { reason, .. } => Some(reason),
        Rule::RefuseCommandEdit => Some(EDITS_COMMAND),
        Rule::Obey(_) | Rule::Reserve(_) | Rule::MatchHost | Rule::Ignore | Rule::Credential => {
            None
        }
    }
}

fn is_same_host(offered: &str, required: &str) -> bool {
    is_one_of(offered, &[required.trim()])
        || ARCHITECTURES.iter().any(|names| is_one_of(offered, names) && is_one_of(required, names))
}
