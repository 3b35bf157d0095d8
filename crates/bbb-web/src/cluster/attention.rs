//! Decides what in the cluster needs an operator.

use bbb_html::{Tone, format};

use super::state::{Pool, State};
use crate::site::{Node, Notice};

/// Object stores fail now and then. Fewer faults in a minute are not worth a notice.
pub(super) const MIN_BUCKET_FAULTS: u64 = 5;
const LONG_WAIT_MS: u64 = 60_000;
/// How many nodes a notice names, and how many pools get a notice.
const MAX_NAMED: usize = 3;

pub(super) fn of_cluster(state: &State) -> Vec<Notice> {
    let mut notices = of_nodes(&state.nodes);
    notices.extend(of_queue(state));
    notices
}

pub(super) fn of_nodes(nodes: &[Node]) -> Vec<Notice> {
    let full = names(nodes, |node| node.disk_full).map(|names| Notice {
        kind: "disk_full",
        tone: Tone::Bad,
        title: format!("The disk is full on {names}"),
        detail: "Free some space on the file system of --cache_dir, or lower --cache_size."
            .to_owned(),
    });
    let failing = names(nodes, |node| node.disk_failing).map(|names| Notice {
        kind: "disk_failing",
        tone: Tone::Bad,
        title: format!("The disk is failing on {names}"),
        detail: "Check the device of --cache_dir. The node's log has the errors.".to_owned(),
    });
    let faults = format::count(nodes.iter().map(|node| node.bucket_faults).sum());
    let bucket = names(nodes, |node| node.bucket_faults >= MIN_BUCKET_FAULTS).map(|names| Notice {
        kind: "bucket_faults",
        tone: Tone::Warn,
        title: "The bucket is throttling or failing".to_owned(),
        detail: format!("{faults} requests failed in the last minute, which slows builds down. See the log of {names}."),
    });
    [full, failing, bucket].into_iter().flatten().collect()
}

pub(super) fn of_queue(state: &State) -> Vec<Notice> {
    if state.scheduler_answers {
        return state.pools.iter().filter_map(of_pool).take(MAX_NAMED).collect();
    }
    vec![Notice {
        kind: "no_scheduler",
        tone: Tone::Warn,
        title: "The scheduler does not answer".to_owned(),
        detail: "The queue cannot be shown. If the scheduling node is gone, another takes over."
            .to_owned(),
    }]
}

fn of_pool(pool: &Pool) -> Option<Notice> {
    let actions = format::plural(pool.queued, "queued action");
    if pool.queued > 0 && pool.slots == 0 {
        let detail = if pool.asks_for.is_empty() {
            "Start a node with --worker_slots above 0.".to_owned()
        } else {
            format!(
                "Start a node that offers {} (--platform), or change the build's exec_properties.",
                pool.name()
            )
        };
        let title = format!("No worker can run {actions}");
        return Some(Notice { kind: "no_worker", tone: Tone::Bad, title, detail });
    }
    (pool.oldest_wait_ms >= LONG_WAIT_MS).then(|| Notice {
        kind: "long_wait",
        tone: Tone::Warn,
        title: format!(
            "Actions have been waiting for up to {}",
            format::millis(pool.oldest_wait_ms)
        ),
        detail: format!(
            "{actions} for {}, on {}. More nodes would shorten the wait.",
            pool.name(),
            format::plural(pool.slots, "slot")
        ),
    })
}

fn names(nodes: &[Node], is_affected: fn(&Node) -> bool) -> Option<String> {
    let mut names = nodes.iter().filter(|node| is_affected(node)).map(|node| node.name.as_str());
    let named = names.by_ref().take(MAX_NAMED).collect::<Vec<_>>().join(", ");
    match names.count() {
        _ if named.is_empty() => None,
        0 => Some(named),
        more => Some(format!("{named} and {more} more")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn many_full_disks_make_one_notice() {
        let node =
            |index| Node { name: format!("n{index}"), disk_full: index > 0, ..Node::default() };
        let notices = of_nodes(&(0..6).map(node).collect::<Vec<_>>());
        assert_eq!(notices.len(), 1);
        assert_eq!(notices[0].title, "The disk is full on n1, n2, n3 and 2 more");
    }

    #[test]
    fn short_waits_and_single_faults_need_no_attention() {
        let kinds = |bucket_faults, slots, oldest_wait_ms| {
            let state = State {
                nodes: vec![Node { name: "n".to_owned(), bucket_faults, ..Node::default() }],
                pools: vec![Pool { queued: 1, slots, oldest_wait_ms, ..Pool::default() }],
                scheduler_answers: true,
                ..State::default()
            };
            of_cluster(&state).iter().map(|notice| notice.kind).collect::<Vec<_>>()
        };
        assert!(kinds(1, 4, 5_000).is_empty());
        assert_eq!(kinds(50, 0, 0), ["bucket_faults", "no_worker"]);
        assert_eq!(kinds(0, 4, 90_000), ["long_wait"]);
    }
}
