//! The properties of a *call*: an action of the subcommand `run`, whose command runs in a *runner*.

/// The property that makes an action a call. Its value names the caller's repository.
pub const REPOSITORY: &str = "bbb-run";

/// A call with this property gets a new runner.
pub const FRESH: &str = "bbb-run-fresh";

/// A call requires this pair, which [`RUNNERS`] satisfies. The two differ so that a scheduler of
/// 0.5.0, which would repeat a call like any action, finds no worker for it.
pub const CALL: (&str, &str) = ("bbb-call", "on");

/// A worker that can keep runners offers this pair.
pub const RUNNERS: (&str, &str) = ("bbb-runners", "on");

/// Where a command sees the input root of its call, which is also its home folder.
pub const HOME: &str = "/build";

/// The port on a runner's loopback interface that leads to the cluster during a call.
pub const CLUSTER_PORT: u16 = 64998;

/// What a call asks for.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CallOptions {
    /// Tells the caller's runners apart.
    pub repository: String,
    /// Whether the call replaces its runner with a new one.
    pub is_fresh: bool,
}

impl CallOptions {
    /// `None` for an ordinary action.
    pub(crate) fn of(properties: &[(String, String)]) -> Option<Self> {
        let find = |wanted| properties.iter().find(|(name, _)| name == wanted);
        Some(Self { repository: find(REPOSITORY)?.1.clone(), is_fresh: find(FRESH).is_some() })
    }
}
