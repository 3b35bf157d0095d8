//! Recognises the platform properties with which BUILD files written for BuildBuddy or EngFlow ask
//! for a Docker daemon, so that they work here unchanged.

use crate::{
    names::{ISOLATION_TYPE, RUNTIME},
    table::{FALSE, Rule, Setting, is_one_of, rule},
};

/// A worker with `--sandbox_containers` offers this pair.
pub const CONTAINERS: (&str, &str) = ("sandbox-containers", "true");

/// Whether the property asks for a Docker daemon.
pub(crate) fn asks_for_daemon((name, value): (&str, &str)) -> bool {
    match rule(name) {
        Some(Rule::Obey(Setting::Docker | Setting::DockerTcp)) => {
            !value.trim().is_empty() && !is_one_of(value, FALSE)
        }
        _ => name.eq_ignore_ascii_case(RUNTIME) && is_one_of(value, &["sysbox-runc"]),
    }
}

/// Whether [`CONTAINERS`] satisfies the property. BuildBuddy has Docker only in virtual machines,
/// so BUILD files ask for such an isolation type too, which is therefore accepted.
pub(crate) fn is_satisfied_by_containers(required @ (name, _): (&str, &str)) -> bool {
    asks_for_daemon(required) || name.eq_ignore_ascii_case(ISOLATION_TYPE)
}
