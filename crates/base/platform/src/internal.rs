//! The properties that only the cluster sets, to route actions by policy, pool and exec root.

use crate::{run, secrets::TAKES_SECRETS};

/// A worker whose rule in the policy file admits only some actions has the rule's id under this
/// name. An action has the id of each such rule that admits it. No client and no worker can set it.
pub const ADMITTED_BY: &str = "bbb-admitted-by";

/// A node adds this pair to the offer of an external worker whose `--default_image` it will not
/// pull.
pub const WRONG_DEFAULT_IMAGE: (&str, &str) = ("bbb-default-image", "wrong");

/// A worker with `--pool` offers this pair, and gets only the actions that name its pool.
pub const DEDICATED: (&str, &str) = ("bbb-pool", "dedicated");

/// The actions of a cache whose exec root is not `/build` carry this pair, whose value is that exec
/// root. Every worker offers it.
pub const UNIQUE_EXEC_ROOT: (&str, &str) = ("bbb-exec-root", "/bbb-exec-root");

/// Whether only the cluster routes by this property. Clients cannot, and people are not shown it.
pub fn is_internal(name: &str) -> bool {
    [ADMITTED_BY, DEDICATED.0, TAKES_SECRETS.0, UNIQUE_EXEC_ROOT.0, WRONG_DEFAULT_IMAGE.0]
        .contains(&name)
        || run::is_of_calls(name)
}
