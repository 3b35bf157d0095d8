//! Decides whether a platform property from a request header, as BuildBuddy's clients send them,
//! may override the action's own.
//!
//! Headers are not in the action's digest, under which its result is cached. So an override may
//! change when and where the action runs, but nothing that its command sees.

use crate::{
    matching::{Routing, ignored, routing, satisfies},
    options::ActionOptions,
    table::{Rule, Setting, rules},
};

/// How a property from a header is handled.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Override {
    /// The override changes only the reservation or the timeout. Parse the [`ActionOptions`] with
    /// it.
    Obeyed,
    /// The override changes nothing, or holds registry credentials, which the caller passes on.
    Satisfied,
    /// The property has no effect here. Holds its name in the table.
    Ignored(&'static str),
    /// The override could change the result.
    Refused,
}

impl Override {
    /// Classifies the header property `name=value` for an action with the properties `own`. Names
    /// are compared without case, because the name of a header has none.
    pub fn of(name: &str, value: &str, own: &[(String, String)]) -> Self {
        let replaced = own.iter().find(|(known, _)| known.eq_ignore_ascii_case(name));
        let replaced = replaced.map(|(_, value)| value.as_str());
        let Some((name, rule)) = rules().find(|(known, _)| known.eq_ignore_ascii_case(name)) else {
            return if replaced == Some(value) { Self::Satisfied } else { Self::Refused };
        };
        let asks_nothing = |value: &str| match rule {
            // A worker with another OS gets only the actions that name it, its pool or its worker.
            // So asking for Linux changes nothing.
            Rule::MatchHost if satisfies(("OSFamily", "linux"), (name, value)) => true,
            _ => matches!(routing(name, value), Routing::IfOffered | Routing::Never),
        };
        let is_satisfied = match rule {
            Rule::Credential => true,
            _ if replaced.is_some_and(|own| satisfies((name, own), (name, value))) => true,
            Rule::Reserve(_) | Rule::Obey(Setting::DefaultTimeout) => return Self::Obeyed,
            // Workers read these from the action, so a header cannot affect them.
            Rule::UsedElsewhere | Rule::Obey(Setting::TerminationGrace) => {
                return Self::Ignored(name);
            }
            Rule::Obey(_) => {
                ActionOptions::parse(&overridden(own, name, value)) == ActionOptions::parse(own)
            }
            _ => match ignored(name, value) {
                Some(name) => return Self::Ignored(name),
                None => asks_nothing(value) && replaced.is_none_or(asks_nothing),
            },
        };
        if is_satisfied { Self::Satisfied } else { Self::Refused }
    }
}

/// `properties` with `name=value` in the place of any other value of that name.
pub fn overridden(
    properties: &[(String, String)],
    name: &str,
    value: &str,
) -> Vec<(String, String)> {
    let others = properties.iter().filter(|(other, _)| !other.eq_ignore_ascii_case(name));
    others.cloned().chain([(name.to_owned(), value.to_owned())]).collect()
}
