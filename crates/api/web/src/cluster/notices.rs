//! Builds the warning banners ([`Notice`]) of the cluster's pages, from the nodes' health findings
//! and from action queues that are slow or have no worker. Also derives each node's health label.

use bbb_html::{Tone, format};
use bbb_platform::EXTERNAL;

use super::state::{ActionQueueSummary, ClusterState};
use crate::site::{Finding, NodeSummary, Notice};

/// Object stores fail now and then. Fewer faults in a minute are not worth a notice.
const MIN_BUCKET_FAULTS: u64 = 5;
const LONG_WAIT_MS: u64 = 60_000;
/// How many nodes a notice names, and how many action queues get a notice.
const MAX_NAMED: usize = 3;

/// All banners of the front page. A notice from the scheduler or from recent builds is more
/// specific than a health finding of the same kind, and replaces that finding. `refused` is the
/// notice about a recent build that found no matching worker.
pub(super) fn of_cluster(state: &ClusterState, refused: Option<Notice>) -> Vec<Notice> {
    let mut specific = of_queue(state);
    specific.extend(refused);
    specific.extend(state.quarantined_workers.iter().take(MAX_NAMED).map(|(name, why)| Notice {
        kind: "worker_out",
        tone: Tone::Warn,
        title: format!("The worker {name} is taken out: {why}"),
        detail: "It is probed again at intervals, and returns once it is found healthy. Check its tools, disk and network.".to_owned(),
    }));
    let mut notices = of_nodes(&state.nodes, &state.findings);
    notices.retain(|notice| specific.iter().all(|other| other.kind != notice.kind));
    notices.extend(specific);
    notices
}

/// The `findings`, and the faults of the bucket on `nodes`.
pub(super) fn of_nodes(nodes: &[NodeSummary], findings: &[Finding]) -> Vec<Notice> {
    let findings = findings.iter().map(Notice::from);
    let faults = format::count(nodes.iter().map(|node| node.bucket_faults).sum());
    let bucket = affected_names(nodes, |node| node.bucket_faults >= MIN_BUCKET_FAULTS).map(|names| Notice {
        kind: "bucket_faults",
        tone: Tone::Warn,
        title: "The bucket is throttling or failing".to_owned(),
        detail: format!("{faults} requests failed in the last minute, which slows builds down. See the log of {names}."),
    });
    findings.chain(bucket).collect()
}

pub(super) fn of_queue(state: &ClusterState) -> Vec<Notice> {
    if state.scheduler_answers {
        return state.pools.iter().filter_map(of_action_queue).take(MAX_NAMED).collect();
    }
    vec![Notice {
        kind: "no_scheduler",
        tone: Tone::Warn,
        title: "The scheduler does not answer".to_owned(),
        detail: "The queue cannot be shown. If the scheduling node is gone, another takes over."
            .to_owned(),
    }]
}

/// A notice if the queue waits for an autoscaler (it is "asleep"), has no matching worker, or is
/// slow.
fn of_action_queue(queue: &ActionQueueSummary) -> Option<Notice> {
    let actions = format::plural(queue.queued, &format!("queued {}", queue.noun()));
    if queue.is_asleep {
        return Some(Notice {
            kind: "pool_asleep",
            tone: Tone::Running,
            title: format!("Waiting for the autoscaler to start a worker for {actions}"),
            detail: format!(
                "They ask for {}, and fail if none comes within 15 minutes.",
                queue.name()
            ),
        });
    }
    if queue.queued > 0 && queue.slots == 0 {
        let detail = if queue.asks_for.is_empty() {
            "Start a node with --worker_slots above 0.".to_owned()
        } else if queue.asks_for.contains(&format!("{}={}", EXTERNAL.0, EXTERNAL.1)) {
            format!(
                "Start an external worker for {}, whose rule in the policy admits them.",
                queue.name()
            )
        } else {
            format!(
                "Start a node that offers {} (--platform), or change the build's platform properties.",
                queue.name()
            )
        };
        let title = format!("No worker can run {actions}");
        return Some(Notice { kind: "no_worker", tone: Tone::Bad, title, detail });
    }
    (queue.oldest_wait_ms >= LONG_WAIT_MS).then(|| Notice {
        kind: "long_wait",
        tone: Tone::Warn,
        title: format!(
            "{} have been waiting for up to {}",
            if queue.is_for_calls { "Calls" } else { "Actions" },
            format::millis(queue.oldest_wait_ms)
        ),
        detail: format!(
            "{actions} for {}, on workers with {}. More nodes would shorten the wait.",
            queue.name(),
            format::plural(queue.slots, "slot")
        ),
    })
}

fn affected_names(nodes: &[NodeSummary], is_affected: fn(&NodeSummary) -> bool) -> Option<String> {
    let mut names = nodes.iter().filter(|node| is_affected(node)).map(|node| node.name.as_str());
    let named = names.by_ref().take(MAX_NAMED).collect::<Vec<_>>().join(", ");
    match names.count() {
        _ if named.is_empty() => None,
        0 => Some(named),
        more => Some(format!("{named} and {more} more")),
    }
}

/// The status of a node in a few words: its first finding, or else whether it is healthy.
pub(super) fn health(node: &NodeSummary, findings: &[Finding]) -> (Tone, String) {
    if let Some(finding) = Finding::first_of(&node.name, findings) {
        return finding;
    }
    let (tone, label) = match node {
        NodeSummary { bucket_faults: MIN_BUCKET_FAULTS.., .. } => {
            (Tone::Warn, "Bucket requests fail")
        }
        NodeSummary { leaving: true, .. } => (Tone::Neutral, "Stopping"),
        _ => (Tone::Good, "Healthy"),
    };
    (tone, label.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_queue_replaces_a_finding_of_the_same_kind() {
        let finding = |kind| Finding {
            kind,
            is_critical: true,
            label: kind,
            title: kind.to_owned(),
            detail: String::new(),
            nodes: vec!["n".to_owned()],
        };
        let state = ClusterState {
            nodes: vec![NodeSummary { name: "n".to_owned(), ..NodeSummary::default() }],
            findings: vec![finding("disk_full"), finding("no_worker")],
            pools: vec![ActionQueueSummary { queued: 1, ..ActionQueueSummary::default() }],
            scheduler_answers: true,
            ..ClusterState::default()
        };
        let titles: Vec<_> = of_cluster(&state, None).into_iter().map(|it| it.title).collect();
        assert_eq!(titles, ["disk_full", "No worker can run 1 queued action"]);
    }

    #[test]
    fn short_waits_and_single_faults_need_no_attention() {
        let kinds = |bucket_faults, slots, oldest_wait_ms| {
            let state = ClusterState {
                nodes: vec![NodeSummary {
                    name: "n".to_owned(),
                    bucket_faults,
                    ..NodeSummary::default()
                }],
                pools: vec![ActionQueueSummary {
                    queued: 1,
                    slots,
                    oldest_wait_ms,
                    ..ActionQueueSummary::default()
                }],
                scheduler_answers: true,
                ..ClusterState::default()
            };
            of_cluster(&state, None).iter().map(|notice| notice.kind).collect::<Vec<_>>()
        };
        assert!(kinds(1, 4, 5_000).is_empty());
        assert_eq!(kinds(50, 0, 0), ["bucket_faults", "no_worker"]);
        assert_eq!(kinds(0, 4, 90_000), ["long_wait"]);
    }
}
