//! [`Rights`]: a caller's permissions, as a bit set. `docs/reference/policy.md` describes each for
//! operators.

use std::fmt;

/// A set of rights. As the requirement of a request, the set is met by any one of its rights.
#[derive(Clone, Copy, Default, PartialEq, Eq, Hash)]
pub struct Rights(u16);

impl Rights {
    /// No right. Health and reflection need none, because load balancers have no credentials.
    pub const NONE: Self = Self(0);
    /// Read blobs, results, operations and logs.
    pub const READ: Self = Self(1);
    /// Have workers run actions.
    pub const EXECUTE: Self = Self(1 << 1);
    /// Store action results and push assets.
    pub const UPLOAD: Self = Self(1 << 2);
    /// Run actions on the host's network.
    pub const NETWORK: Self = Self(1 << 3);
    /// Send build events.
    pub const EVENTS: Self = Self(1 << 4);
    /// Open the web UI, and read blobs through it.
    pub const PAGES: Self = Self(1 << 5);
    /// Read the metrics and the advice to autoscalers.
    pub const METRICS: Self = Self(1 << 6);
    /// Manage tokens, distrust and forget, and act on the operations and builds of others.
    pub const ADMIN: Self = Self(1 << 7);
    /// Run actions that have a Docker daemon.
    pub const CONTAINERS: Self = Self(1 << 8);
    /// Run commands in runners, with the subcommand `run`.
    pub const RUN: Self = Self(1 << 10);
    /// Reach public addresses from a runner. Actions gain nothing by it.
    pub const INTERNET: Self = Self(1 << 11);
    /// Every right of a client.
    pub const ALL: Self = Self(0x1ff).with(Self::RUN).with(Self::INTERNET);
    /// Attach as an external worker. Only a rule of the policy file grants it.
    pub const WORK: Self = Self(1 << 9);

    /// The requirement of a request that stores blobs. A blob cannot be wrong, because its digest
    /// names it.
    pub const STORE_BLOBS: Self = Self::EXECUTE.with(Self::UPLOAD);
    /// Whatever cannot change what another client gets from the cache: the rights of
    /// `--read_only_header`.
    pub const READER: Self = Self::READ.with(Self::EVENTS).with(Self::PAGES).with(Self::METRICS);

    /// The most that a command in a runner may do in the cluster: what a build needs.
    pub const OF_RUNNER: Self = (Self::READ.with(Self::STORE_BLOBS).with(Self::EVENTS))
        .with(Self::NETWORK)
        .with(Self::CONTAINERS);
    /// Each right with its name in the policy file.
    pub const NAMED: [(&str, Self); 12] = [
        ("read", Self::READ),
        ("execute", Self::EXECUTE),
        ("upload", Self::UPLOAD),
        ("network", Self::NETWORK),
        ("internet", Self::INTERNET),
        ("containers", Self::CONTAINERS),
        ("run", Self::RUN),
        ("events", Self::EVENTS),
        ("pages", Self::PAGES),
        ("metrics", Self::METRICS),
        ("admin", Self::ADMIN),
        ("work", Self::WORK),
    ];

    /// The union.
    #[must_use]
    pub const fn with(self, other: Self) -> Self {
        Self(self.0 | other.0)
    }

    /// The intersection.
    #[must_use]
    pub const fn intersection(self, other: Self) -> Self {
        Self(self.0 & other.0)
    }

    /// The difference.
    #[must_use]
    pub const fn without(self, other: Self) -> Self {
        Self(self.0 & !other.0)
    }

    /// Whether these rights have one of `needed`, or nothing is needed.
    pub const fn allows_any(self, needed: Self) -> bool {
        needed.0 == 0 || self.0 & needed.0 != 0
    }

    /// The names, joined by `separator`.
    pub fn joined(self, separator: &str) -> String {
        let named = Self::NAMED.into_iter().filter(|(_, right)| self.allows_any(*right));
        named.map(|(name, _)| name).collect::<Vec<_>>().join(separator)
    }
}

impl fmt::Display for Rights {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if *self == Self::NONE { f.write_str("no rights") } else { f.write_str(&self.joined(", ")) }
    }
}

impl fmt::Debug for Rights {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_right_allows_only_itself() {
        for (name, right) in Rights::NAMED {
            assert_eq!(right.with(right).to_string(), name);
            assert_eq!(Rights::ALL.allows_any(right), name != "work");
        }
        assert!(Rights::NONE.allows_any(Rights::NONE));
    }
}
