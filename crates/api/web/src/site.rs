//! [`Site`] holds the web UI's dependencies, which the node supplies at startup. The
//! [`ClusterStatusSource`] trait gives pages the nodes' status without a dependency on membership.
//! This file also builds the site-wide banners about incomplete data.

use std::{collections::BTreeMap, fmt, net::SocketAddr, sync::Arc};

use bbb_access::Gate;
use bbb_build_events::Builds;
use bbb_html::{Tone, banner, format};
use bbb_logs::Logs;
use bbb_row_index::RowIndex;
use bbb_scheduler::Dispatch;
use bbb_tracker::Tracker;
use maud::{Output, ToHtml};
use serde::Serialize;

use crate::{access::BrowserAccess, memo::BuildMemos};

/// The state that all pages share.
pub struct Site {
    /// The name of this node.
    pub node_name: String,
    /// The version of its program.
    pub version: &'static str,
    /// How browsers reach the pages.
    pub access: BrowserAccess,
    /// The rules that mask secrets in all text that a page shows.
    pub redaction: Arc<bbb_build_events::Redaction>,
    /// How build tools connect.
    pub endpoint: GrpcEndpoint,
    /// The cluster as this node sees it.
    pub cluster: Box<dyn ClusterStatusSource>,
    /// Authenticates visitors, and gives them blobs and action results.
    pub gate: Gate,
    /// Spreads revocations, and writes invitations.
    pub token_support: Box<dyn crate::TokenSupport>,
    /// The scheduler.
    pub dispatch: Arc<dyn Dispatch>,
    /// Queued and running actions.
    pub tracker: Tracker,
    /// The output of running actions.
    pub logs: Arc<dyn Logs>,
    /// The recorded rows.
    pub index: RowIndex,
    /// The build events.
    pub builds: Builds,
    /// Explains cache misses.
    pub explainer: bbb_misses::Explainer,
    /// What the pages have derived from recent builds.
    pub build_memos: BuildMemos,
    /// Whether this node looks for results to reuse, so that the rows name unread inputs.
    pub has_reuse: bool,
    /// What slots, bytes and requests cost.
    pub prices: Option<bbb_trends::Prices>,
    /// The root of the recorded data, as other tools name it.
    pub data_location: String,
    /// The S3 server of `data_location`, if it has one.
    pub data_server: Option<crate::S3Server>,
}

/// What the pages need to print flags and commands for clients.
#[derive(Debug)]
pub struct GrpcEndpoint {
    /// The address of the gRPC services.
    pub address: SocketAddr,
    /// Whether the pages are on that port too, so that the visitor's own address also works.
    pub shares_port: bool,
    /// The name of the header that clients must send.
    pub header_name: Option<String>,
}

/// The state of the cluster, answered from memory.
pub trait ClusterStatusSource: Send + Sync {
    /// All nodes, this one included.
    fn nodes(&self) -> Vec<NodeSummary>;

    /// The names of the nodes and listed workers that are gone without having been stopped.
    fn lost_machines(&self) -> Vec<String>;

    /// What is wrong with any node or with the cluster, the most important first.
    fn findings(&self) -> Vec<Finding>;

    /// How full the bucket is. `None` without one.
    fn bucket(&self) -> Option<BucketUsage>;

    /// Why this node's rows do not reach the row archive, if they do not.
    fn row_writer_problem(&self) -> Option<String>;
}

/// A problem of the cluster, or of some of its nodes.
#[derive(Clone, Debug)]
pub struct Finding {
    /// A stable name for programs.
    pub kind: &'static str,
    /// Whether builds fail or data is at risk.
    pub is_critical: bool,
    /// A few words for lists, such as `disk full`.
    pub label: &'static str,
    /// What is wrong, and where.
    pub title: String,
    /// The cause and the remedy.
    pub detail: String,
    /// The nodes and external workers whose own health it concerns. None for a problem of the whole
    /// cluster, whichever node has noticed it.
    pub nodes: Vec<String>,
}

impl Finding {
    /// The first finding of a node or an external worker, in a few words.
    pub(crate) fn first_of(name: &String, findings: &[Self]) -> Option<(Tone, String)> {
        let finding = findings.iter().find(|finding| finding.nodes.contains(name))?;
        let (initial, rest) = finding.label.split_at_checked(1)?;
        Some((finding.tone(), initial.to_uppercase() + rest))
    }

    const fn tone(&self) -> Tone {
        if self.is_critical { Tone::Bad } else { Tone::Warn }
    }
}

impl From<&Finding> for Notice {
    fn from(finding: &Finding) -> Self {
        let Finding { kind, title, detail, .. } = finding;
        Self { kind, tone: finding.tone(), title: title.clone(), detail: detail.clone() }
    }
}

/// What a node last reported about itself.
#[derive(Clone, Debug, Default, Serialize)]
pub struct NodeSummary {
    /// The value of its `--node_name`.
    pub name: String,
    /// The node's host and port.
    pub address: String,
    /// The version of the binary that it runs.
    pub version: String,
    /// When the node started or rejoined, in Unix milliseconds.
    pub started_ms: i64,
    /// Whether the node runs the scheduler.
    pub schedules: bool,
    /// Whether the node is stopping.
    pub leaving: bool,
    /// The node's worker's platform properties, without secrets.
    pub platform: BTreeMap<String, String>,
    /// How many actions it runs at a time.
    pub slots: u32,
    /// How many it runs now.
    pub busy_slots: u32,
    /// The load average of a minute, for each processor.
    pub load: f32,
    /// The size of its disk cache.
    pub cache_bytes: u64,
    /// The limit of its disk cache; 0 if it reports none.
    pub cache_limit_bytes: u64,
    /// Whether its disk has no space left.
    pub disk_full: bool,
    /// Whether its disk returns errors.
    pub disk_failing: bool,
    /// The node's bucket requests that failed or were throttled in the last minute.
    pub bucket_faults: u64,
    /// The rows that it could not record in the last hour.
    pub dropped_rows: u64,
}

/// A warning banner.
#[derive(Debug, Serialize)]
pub(crate) struct Notice {
    /// A stable name for programs.
    pub(crate) kind: &'static str,
    #[serde(skip)]
    pub(crate) tone: Tone,
    pub(crate) title: String,
    pub(crate) detail: String,
}

impl ToHtml for Notice {
    fn append_html_to(&self, output: &mut Output) {
        output.push(banner(self.tone, &self.title, &self.detail));
    }
}

impl Site {
    /// Why the data on any page may be incomplete.
    pub(crate) fn notices(&self) -> Vec<Notice> {
        let mut notices = Vec::new();
        let mut warn = |kind, title: &str, detail| {
            notices.push(Notice { kind, tone: Tone::Warn, title: title.to_owned(), detail });
        };
        let dropped_rows = self.cluster.nodes().iter().map(|node| node.dropped_rows).sum();
        if dropped_rows > 0 {
            let rows = format::plural(dropped_rows, "row");
            let detail = format!(
                "{rows} could not be stored in the last hour, so counts are too low. Builds are not affected."
            );
            warn("dropped_rows", "Some activity was not recorded", detail);
        }
        let backlog = self.builds.backlog();
        if backlog.dropped_events > 0 {
            let events = format::plural(backlog.dropped_events, "event");
            let detail = format!(
                "This node could not store {events} since it started. Its log has the cause."
            );
            warn("dropped_events", "Some builds are incomplete", detail);
        }
        if backlog.spooled_bytes > 0 {
            let size = format::bytes(backlog.spooled_bytes);
            let detail = format!(
                "{size} are on this node's disk. Other nodes show them when the bucket answers again."
            );
            warn("spooled_events", "Build events are waiting for the bucket", detail);
        }
        let index = self.index.status();
        if let Some(cause) = index.error.or_else(|| self.cluster.row_writer_problem()) {
            let detail = format!("The node keeps trying. Cause: {}.", format::clip(&cause, 300));
            warn("history_behind", "Recent activity may be missing", detail);
        } else if index.days_to_load > 0 {
            let days = format::plural(index.days_to_load as u64, "day");
            let detail = format!(
                "This node has not yet read the records of {days}, so lists and charts lack older builds for a moment."
            );
            warn("history_loading", "History is still loading", detail);
        }
        notices
    }
}

/// The size of the cache in the bucket.
#[derive(Clone, Copy, Debug, Serialize)]
pub struct BucketUsage {
    /// `None` until this release has swept the bucket of an earlier one.
    pub stored_bytes: Option<u64>,
    /// The value of `--bucket_size`.
    pub limit_bytes: Option<u64>,
}

impl fmt::Display for BucketUsage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let stored = self.stored_bytes.map_or("an unmeasured amount".to_owned(), format::bytes);
        write!(f, "{stored} of blobs and results")?;
        self.limit_bytes.map_or(Ok(()), |it| write!(f, "; --bucket_size is {}", format::bytes(it)))
    }
}
