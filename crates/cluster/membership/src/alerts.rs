//! What members tell each other so that the cluster reports each problem once, whichever of them
//! is alive. This crate only carries it.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

/// The part of a member's properties that concerns the whole cluster's health.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct MemberAlerts {
    /// The number of the deploy whose settings the node has. `None` without a roster.
    pub deploy: Option<u64>,
    /// Empty unless this member judges the cluster's machines.
    pub machines: Vec<MachineFinding>,
    /// The last message about each finding that any member has posted. `None` without a webhook.
    pub posts: Option<BTreeMap<String, WebhookPost>>,
}

/// A finding about a machine that cannot report it by itself.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MachineFinding {
    /// The id of the finding's kind.
    pub kind: String,
    /// The name of the machine's node or worker.
    pub machine: String,
    /// What was observed.
    pub cause: String,
}

/// The last message that the webhook has got about a finding. Of two, the greater one is later.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct WebhookPost {
    /// When it was posted, in Unix milliseconds.
    pub at_ms: u64,
    /// The finding's title if the message said that it began, and `None` if it has ended.
    pub open_title: Option<String>,
    /// Whether the finding began soon after it had ended.
    pub is_recurring: bool,
}
