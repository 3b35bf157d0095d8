//! Runs a callback when a node leaves the cluster, so that the connection pool and the handshake
//! can drop their state for that node.

use std::sync::Arc;

use bbb_lifecycle::TaskGroup;
use bbb_membership::{ClusterView, MemberId};
use tokio::sync::watch;

/// Spawns a task in `group` that calls `forget` with each member that leaves the view.
pub(crate) fn on_departure(
    name: &'static str,
    mut view: watch::Receiver<Arc<ClusterView>>,
    group: &TaskGroup,
    forget: impl Fn(&MemberId) + Send + 'static,
) {
    let mut before = Arc::clone(&view.borrow_and_update());
    let follow = async move {
        while view.changed().await.is_ok() {
            let after = Arc::clone(&view.borrow_and_update());
            before
                .others()
                .filter(|member| !after.contains(&member.id))
                .for_each(|member| forget(&member.id));
            before = after;
        }
    };
    group.spawn_until_stop(name, follow);
}
