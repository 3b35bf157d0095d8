//! The members that have dropped out of a [`ClusterView`](crate::ClusterView), and whether they
//! left or died. The view keeps them for status and health reports.

use std::{sync::Arc, time::SystemTime};

use crate::{Member, MemberId};

/// How many departures a view remembers.
const MAX_DEPARTURES: usize = 100;

/// A node that was a member.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Departure {
    /// The name, generation and addresses that the node had as a member.
    pub id: MemberId,
    /// When the node dropped out of this node's view.
    pub at: SystemTime,
    /// Whether the node announced its stop. Otherwise it died, hangs or cannot be reached.
    pub was_announced: bool,
    /// Whether the node was stopping or preemptible, so that nobody needs to look after it.
    pub was_expected: bool,
}

/// Logs the members of `before` that are not in `after`, and puts them in front of `earlier`.
pub(crate) fn record<'a>(
    earlier: &Arc<[Departure]>,
    before: impl Iterator<Item = &'a Member>,
    after: &[Member],
) -> Arc<[Departure]> {
    let stays = |member: &Member| {
        after.binary_search_by(|other| other.sort_key().cmp(&member.sort_key())).is_ok()
    };
    let mut departures = Vec::new();
    for Member { id, properties } in before.filter(|member| !stays(member)) {
        if properties.is_leaving {
            tracing::info!(member = %id, "Member left");
        } else {
            tracing::info!(member = %id, "Member lost: it died or cannot be reached; its actions run elsewhere");
        }
        departures.push(Departure {
            id: id.clone(),
            at: SystemTime::now(),
            was_announced: properties.is_leaving,
            was_expected: properties.is_stopping() || properties.is_preemptible,
        });
    }
    if departures.is_empty() {
        return Arc::clone(earlier);
    }
    departures.into_iter().chain(earlier.iter().cloned()).take(MAX_DEPARTURES).collect()
}
