//! The kinds of health findings: the problems that a node can report, each with its severity and
//! remedy.
//!
//! To add one, add a constant and its entry in [`ALL`], call
//! [`NodeHealth::report`](super::NodeHealth::report), and add a row to `docs/runbook.md`. The log,
//! `status`, `/healthz`, the web UI, the metrics, the alerts and `doctor` then show it.

use bbb_port::HealthState;
use bbb_scheduler::findings;

/// How urgent a finding is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Severity {
    /// Builds fail or data is at risk.
    Critical,
    /// It can wait for working hours.
    Warning,
}

impl Severity {
    /// The name in JSON.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Critical => "critical",
            Self::Warning => "warning",
        }
    }
}

/// A kind of problem.
#[derive(Debug, PartialEq, Eq)]
pub struct FindingKind {
    /// Its bit in [`bbb_membership::MemberLoad::findings`], which members gossip. Other releases
    /// read it, so it is never reused.
    pub(super) bit: u64,
    /// Its name in JSON and in metrics.
    pub id: &'static str,
    /// What `/healthz` says. Only `unfit` and a full or failing disk take the node out of service.
    pub state: HealthState,
    /// How urgent it is.
    pub severity: Severity,
    /// `{nodes}` stands for the names of the nodes and external workers that have it.
    pub(super) title: &'static str,
    /// What an operator does about it, whatever the cause.
    pub remedy: &'static str,
}

/// All kinds. `/healthz` names the first that a node has. The first five stay first, because alerts
/// read their states.
pub const ALL: &[&FindingKind] = &[
    &UNFIT,
    &DISK_FAILING,
    &DISK_FULL,
    &BUCKET_FAILING,
    &NO_PEERS,
    &DISK_HANGS,
    &NO_WORKER,
    &CACHE_TOO_SMALL,
    &BUCKET_FULL,
    &BUCKET_LIFECYCLE_RULE,
    &BUCKET_DAMAGED,
    &SWEEP_OVERDUE,
    &DISK_NEARLY_FULL,
    &REFUSED_ACTIONS,
    &BUCKET_VERSIONING,
    &TOOLS_DIFFER,
    &WORKER_OUT,
    &WORKER_FAILING,
    &DEFAULT_IMAGE_DIFFERS,
    &DUPLICATE_WORKER,
    &TOKEN_EXPIRING,
    &CERTIFICATE_EXPIRING,
    &COLD_TOOL,
    &WRONG_REUSE,
    &RECORDS_DELETED,
    &FILES_DELETED,
    &POLICY_REFUSED,
    &POLICIES_DIFFER,
    &RULE_SHADOWED,
    &NO_SANDBOX,
    &NO_BRIDGE,
    &MIXED_ARCHITECTURES,
    &MIXED_SANDBOXES,
    &NO_LIMITS,
    &NODE_UNREACHABLE,
    &NEAR_LIMIT,
    &COMPACTION_BEHIND,
    &NODE_REFUSED,
    &MACHINE_MISSING,
    &MACHINE_UNLISTED,
    &MACHINE_BEHIND,
];

/// The kind with this id, unless only a later release knows it.
pub(super) fn by_id(id: &str) -> Option<&'static FindingKind> {
    ALL.iter().copied().find(|kind| kind.id == id)
}

/// The disk returns errors.
pub const DISK_FAILING: FindingKind = FindingKind {
    bit: 1 << 0,
    id: "disk_failing",
    state: HealthState::DiskFailing,
    severity: Severity::Critical,
    title: "The disk is failing on {nodes}",
    remedy: "Check the device of --cache_dir. The node's log has the errors.",
};

/// The disk has no space for the store.
pub const DISK_FULL: FindingKind = FindingKind {
    bit: 1 << 1,
    id: "disk_full",
    state: HealthState::DiskFull,
    severity: Severity::Critical,
    title: "The disk is full on {nodes}",
    remedy: "Free some space on the file system of --cache_dir, or lower --cache_size.",
};

pub(crate) const BUCKET_FAILING: FindingKind = FindingKind {
    bit: 1 << 2,
    id: "bucket_failing",
    state: HealthState::BucketFailing,
    severity: Severity::Critical,
    title: "The bucket fails for {nodes}",
    remedy: "Check that the node reaches the bucket and may write it. Nodes recover without a restart.",
};

pub(crate) const NO_PEERS: FindingKind = FindingKind {
    bit: 1 << 3,
    id: "no_peers",
    state: HealthState::NoPeers,
    severity: Severity::Warning,
    title: "No other node has joined {nodes}",
    remedy: "Compare --bucket, --secret_key, --cluster_name and --join with the other nodes, and allow UDP between them.",
};

pub(crate) const NO_WORKER: FindingKind = FindingKind {
    bit: 1 << 4,
    id: "no_worker",
    state: HealthState::Degraded("no worker"),
    severity: Severity::Critical,
    title: "The cluster has no worker, so remote execution fails",
    remedy: "Start a node with --worker_slots above 0. If workers start on demand, raise --worker_wait on all nodes.",
};

/// `--cache_size` is too low for the work.
pub const CACHE_TOO_SMALL: FindingKind = FindingKind {
    bit: 1 << 5,
    id: "cache_too_small",
    state: HealthState::Degraded("cache too small"),
    severity: Severity::Critical,
    title: "The cache is too small on {nodes}, so builds can lose their outputs and fail",
    remedy: "Raise --cache_size and give it that much disk, or add a --bucket.",
};

pub(crate) const DISK_NEARLY_FULL: FindingKind = FindingKind {
    bit: 1 << 6,
    id: "disk_nearly_full",
    state: HealthState::Degraded("disk nearly full"),
    severity: Severity::Warning,
    title: "The disk is nearly full on {nodes}",
    remedy: "Free some space on the file system of --cache_dir, or lower --cache_size.",
};

pub(crate) const REFUSED_ACTIONS: FindingKind = FindingKind {
    bit: 1 << 7,
    id: "refused_actions",
    state: HealthState::Degraded("refused actions"),
    severity: Severity::Warning,
    title: "Actions failed because no worker matches them",
    remedy: "Start a node whose --platform has their properties, or change the build's platform properties.",
};

pub(crate) const BUCKET_LIFECYCLE_RULE: FindingKind = FindingKind {
    bit: 1 << 8,
    id: "bucket_lifecycle_rule",
    state: HealthState::Degraded("bucket lifecycle rule"),
    severity: Severity::Critical,
    title: "A lifecycle rule of the bucket deletes or archives objects that the nodes rely on",
    remedy: "Change the rule; docs/reference/bucket.md says which rules are safe.",
};

pub(crate) const BUCKET_FULL: FindingKind = FindingKind {
    bit: 1 << 16,
    id: "bucket_full",
    state: HealthState::Degraded("bucket full"),
    severity: Severity::Critical,
    title: "The bucket is full, so uploads wait or fail",
    remedy: "Nodes delete the least recently used packs. If this lasts, raise the quota or delete other data. Set --bucket_size at least a day's writes below the quota.",
};

pub(crate) const BUCKET_DAMAGED: FindingKind = FindingKind {
    bit: 1 << 17,
    id: "bucket_damaged",
    state: HealthState::Degraded("bucket damaged"),
    severity: Severity::Warning,
    title: "The bucket has lost objects, so what they held is built or uploaded again",
    remedy: "Nodes recover by themselves. Unless the bucket was full or somebody meant to delete them, look for a lifecycle rule or a cleaner.",
};

pub(crate) const SWEEP_OVERDUE: FindingKind = FindingKind {
    bit: 1 << 18,
    id: "sweep_overdue",
    state: HealthState::Degraded("sweep overdue"),
    severity: Severity::Warning,
    title: "No sweep of the bucket finishes, so expired data stays",
    remedy: "Keep one node running for a while. If its sweeps fail, its log says why.",
};

pub(crate) const BUCKET_VERSIONING: FindingKind = FindingKind {
    bit: 1 << 9,
    id: "bucket_versioning",
    state: HealthState::Degraded("bucket versioning"),
    severity: Severity::Warning,
    title: "The bucket's versioning keeps all that expires, so the bucket grows for ever",
    remedy: "Add a lifecycle rule that deletes noncurrent versions.",
};

pub(crate) const TOOLS_DIFFER: FindingKind = FindingKind {
    bit: 1 << 10,
    id: "tools_differ",
    state: HealthState::Degraded("tools differ"),
    severity: Severity::Warning,
    title: "Workers of one pool have different tools, so the result of an action without an image depends on its worker",
    remedy: "Give them the same --default_image, or install the same packages, or part them by --pool=NAME.",
};

pub(crate) const WORKER_OUT: FindingKind = FindingKind {
    bit: 1 << 11,
    id: "worker_out",
    state: HealthState::Degraded("worker out"),
    severity: Severity::Warning,
    title: "The scheduler has taken out a worker that fails, or is slow at, known good actions",
    remedy: "Check its tools, disk and network; it comes back by itself once it passes.",
};

pub(crate) const WORKER_FAILING: FindingKind = FindingKind {
    bit: 1 << 32,
    id: findings::WORKER_FAILING,
    state: HealthState::Degraded("worker failing"),
    severity: Severity::Warning,
    title: "Actions keep ending with faults on {nodes}",
    remedy: "Other workers take them over, if there are any. The worker's log has each fault. If it lacks memory or space, look for other programs on its machine.",
};

pub(crate) const DEFAULT_IMAGE_DIFFERS: FindingKind = FindingKind {
    bit: 1 << 33,
    id: findings::DEFAULT_IMAGE_DIFFERS,
    state: HealthState::Degraded("default image differs"),
    severity: Severity::Warning,
    title: "Actions that name no image cannot run on {nodes}",
    remedy: "Give external workers the same --default_image as the nodes.",
};

pub(crate) const DUPLICATE_WORKER: FindingKind = FindingKind {
    bit: 1 << 34,
    id: findings::DUPLICATE_WORKER,
    state: HealthState::Degraded("duplicate worker"),
    severity: Severity::Warning,
    title: "More than one worker is called {nodes}",
    remedy: "Give each worker its own --node_name.",
};

pub(crate) const TOKEN_EXPIRING: FindingKind = FindingKind {
    bit: 1 << 35,
    id: findings::TOKEN_EXPIRING,
    state: HealthState::Degraded("token expiring"),
    severity: Severity::Warning,
    title: "A token has expired or will soon expire on {nodes}",
    remedy: "Create another token with the same name, give it to the old one's users, and revoke the old one by its id.",
};

pub(crate) const CERTIFICATE_EXPIRING: FindingKind = FindingKind {
    bit: 1 << 45,
    id: "certificate_expiring",
    state: HealthState::Degraded("certificate expiring"),
    severity: Severity::Warning,
    title: "The TLS certificate must be renewed on {nodes}",
    remedy: "Replace the file of --tls_cert, and the node loads it. `init --renew` renews a certificate that init has made.",
};

pub(crate) const COLD_TOOL: FindingKind = FindingKind {
    bit: 1 << 12,
    id: "cold_tool",
    state: HealthState::Degraded("cold tool"),
    severity: Severity::Warning,
    title: "A persistent worker gave a wrong result, so its tool has gone cold and its results are withdrawn",
    remedy: "The tool now runs as a plain command. Run bazel clean where it was used, and build again what was released from there.",
};

pub(crate) const WRONG_REUSE: FindingKind = FindingKind {
    bit: 1 << 13,
    id: "wrong_reuse",
    state: HealthState::Degraded("wrong reuse"),
    severity: Severity::Warning,
    title: "Plain runs contradict a result that reuse gave or would have given, so its command is not reused any more",
    remedy: "With --reuse=on, run bazel clean where the target was built, and build again what was released from there. Please report it.",
};

pub(crate) const RECORDS_DELETED: FindingKind = FindingKind {
    bit: 1 << 20,
    id: "records_deleted",
    state: HealthState::Degraded("records deleted"),
    severity: Severity::Warning,
    title: "Another program has deleted tokens, revocations or records of distrust",
    remedy: "Keep lifecycle rules and clean-up jobs away from them, and create lost tokens again. The log names each record.",
};

pub(crate) const FILES_DELETED: FindingKind = FindingKind {
    bit: 1 << 21,
    id: "files_deleted",
    state: HealthState::Degraded("files deleted"),
    severity: Severity::Warning,
    title: "Another program has deleted from --cache_dir on {nodes}",
    remedy: "The node goes on without what was deleted. Exclude the folder from clean-up jobs.",
};

pub(crate) const POLICY_REFUSED: FindingKind = FindingKind {
    bit: 1 << 26,
    id: "policy_refused",
    state: HealthState::Degraded("policy refused"),
    severity: Severity::Warning,
    title: "The policy file was refused on {nodes}, so an earlier version stays in force",
    remedy: "Correct the file: a node cannot start with it. The log of each such node has the line at fault.",
};

pub(crate) const POLICIES_DIFFER: FindingKind = FindingKind {
    bit: 1 << 27,
    id: "policies_differ",
    state: HealthState::Degraded("policies differ"),
    severity: Severity::Warning,
    title: "Not all nodes have the same policy, so a client's rights depend on the node that it reaches",
    remedy: "Give every node the same file with --policy, also the workers.",
};

pub(crate) const RULE_SHADOWED: FindingKind = FindingKind {
    bit: 1 << 36,
    id: "rule_shadowed",
    state: HealthState::Degraded("rule shadowed"),
    severity: Severity::Critical,
    title: "A restriction in the policy has no effect, because an earlier rule allows more",
    remedy: "The first rule that matches decides. Move the narrower rule up, or delete one of the two.",
};

/// Actions run without namespaces.
pub const NO_SANDBOX: FindingKind = FindingKind {
    bit: 1 << 28,
    id: "no_sandbox",
    state: HealthState::Degraded("no sandbox"),
    severity: Severity::Warning,
    title: "Actions run without a sandbox on {nodes}, so they can read and change all that the node can",
    remedy: "Allow user namespaces as that node's startup summary or status says, and restart it. --sandbox=none accepts the risk.",
};

/// An action has asked for a bridge network, which does not work.
pub const NO_BRIDGE: FindingKind = FindingKind {
    bit: 1 << 29,
    id: "no_bridge",
    state: HealthState::Degraded("no bridge"),
    severity: Severity::Warning,
    title: "Actions that ask for a bridge network are refused on {nodes}, and runners get no network there",
    remedy: "Install slirp4netns on the worker's PATH, and give the worker namespaces, nftables in its kernel and access to /dev/net/tun. The next such action tries again.",
};

pub(crate) const MIXED_ARCHITECTURES: FindingKind = FindingKind {
    bit: 1 << 30,
    id: "mixed_architectures",
    state: HealthState::Degraded("mixed architectures"),
    severity: Severity::Warning,
    title: "Workers of one pool have different architectures, so an action that names no Arch can run on either",
    remedy: "Give the workers of each further architecture a --pool=NAME, and name that Pool in their actions.",
};

pub(crate) const MIXED_SANDBOXES: FindingKind = FindingKind {
    bit: 1 << 37,
    id: "mixed_sandboxes",
    state: HealthState::Degraded("mixed sandboxes"),
    severity: Severity::Warning,
    title: "Workers of one pool have different sandboxes, so a cached result depends on the worker that ran its action",
    remedy: "Give them the same flags, or each group its own --pool=NAME. Then run buildbuildbuild distrust now.",
};

/// The sandbox has no cgroup with which to limit actions.
pub const NO_LIMITS: FindingKind = FindingKind {
    bit: 1 << 39,
    id: "no_limits",
    state: HealthState::Degraded("no limits"),
    severity: Severity::Warning,
    title: "The memory of actions is not limited on {nodes}, so one action can use all of it",
    remedy: "Add Delegate=yes to the section [Service] of the systemd unit, and restart it.",
};

pub(crate) const UNFIT: FindingKind = FindingKind {
    bit: 1 << 40,
    id: "unfit",
    state: HealthState::Unfit,
    severity: Severity::Warning,
    title: "Clients and actions are kept away from {nodes}, which cannot work",
    remedy: "Mend the cause, or replace the machine. A node returns by itself once it has worked for a while.",
};

/// The disk does not answer.
pub const DISK_HANGS: FindingKind = FindingKind {
    bit: 1 << 41,
    id: findings::DISK_HANGS,
    state: HealthState::Degraded("disk hangs"),
    severity: Severity::Critical,
    title: "The disk hangs on {nodes}",
    remedy: "Check the kernel log, and the device or network volume of --cache_dir.",
};

pub(crate) const NODE_UNREACHABLE: FindingKind = FindingKind {
    bit: 1 << 42,
    id: "node_unreachable",
    state: HealthState::Degraded("node unreachable"),
    severity: Severity::Warning,
    title: "A node that gossips fails the handshake with {nodes}",
    remedy: "Allow TCP between all nodes in both directions, and check that both can use the bucket.",
};

pub(crate) const NEAR_LIMIT: FindingKind = FindingKind {
    bit: 1 << 43,
    id: "near_limit",
    state: HealthState::Degraded("near limit"),
    severity: Severity::Warning,
    title: "Clients come near a limit of {nodes}, beyond which calls wait or are refused",
    remedy: "Add nodes behind the load balancer, or raise --memory. Connections also need a limit of open files twice their number. For the scheduler, only the leader's --memory helps.",
};

pub(crate) const COMPACTION_BEHIND: FindingKind = FindingKind {
    bit: 1 << 44,
    id: "compaction_behind",
    state: HealthState::Degraded("compaction behind"),
    severity: Severity::Warning,
    title: "Recorded rows are not compacted in time, so indexes grow and the Parquet files lack rows",
    remedy: "Search the nodes' logs for \"compact\" and \"damaged segment\". Without such lines, the nodes lack CPU or the bucket is slow.",
};

pub(crate) const NODE_REFUSED: FindingKind = FindingKind {
    bit: 1 << 46,
    id: "node_refused",
    state: HealthState::Degraded("node refused"),
    severity: Severity::Warning,
    title: "A node that gossips cannot form one cluster with {nodes}",
    remedy: "Give all nodes the same release and --bucket, or give that node another --cluster_name.",
};

/// A machine that should be in the cluster is not.
pub const MACHINE_MISSING: FindingKind = FindingKind {
    bit: 1 << 47,
    id: "machine_missing",
    state: HealthState::Degraded("machine missing"),
    severity: Severity::Warning,
    title: "The cluster has lost {nodes}",
    remedy: "Start the machine or its service, and read its log.",
};

pub(crate) const MACHINE_UNLISTED: FindingKind = FindingKind {
    bit: 1 << 48,
    id: "machine_unlisted",
    state: HealthState::Degraded("machine unlisted"),
    severity: Severity::Warning,
    title: "The machines of deploy do not include {nodes}, so no change of settings gets there",
    remedy: "Run deploy HOST to add the machine, or deploy --remove HOST. Give --preemptible to nodes that an autoscaler starts.",
};

pub(crate) const MACHINE_BEHIND: FindingKind = FindingKind {
    bit: 1 << 49,
    id: "machine_behind",
    state: HealthState::Degraded("machine behind"),
    severity: Severity::Warning,
    title: "The settings of the last deploy are missing on {nodes}",
    remedy: "Run deploy again once the machine can be reached.",
};

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_kind_has_its_own_bit_and_a_row_in_the_runbook() {
        let runbook = include_str!("../../../../docs/runbook.md");
        let mut probes = include_str!("../../../../docs/how-to/monitor.md").lines();
        let unready = probes.find(|line| line.contains("answers 503 only in")).unwrap();
        let bits = ALL.iter().fold(0, |bits, kind| bits | kind.bit);
        assert_eq!(bits.count_ones() as usize, ALL.len());
        for FindingKind { id, state, severity, .. } in ALL {
            assert_eq!(id.replace('_', " "), state.name());
            assert_eq!(unready.contains(&format!("`{state}`")), !state.is_ready(), "{state}");
            let row = format!("| `{state}` | {} |", severity.name());
            assert!(runbook.contains(&row), "docs/runbook.md lacks {row}");
        }
    }
}
