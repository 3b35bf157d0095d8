//! What workers and nodes tell the leader, and what it answers.

use std::fmt;

use bbb_dyn_async::dyn_async;

/// The most tools in one list of a message.
pub(crate) const MAX_BATCH: usize = 1000;

/// A worker that has used more tools begins a new toolset.
pub(crate) const MAX_TOOLSET: usize = 50_000;

/// A file with a longer path is not recorded.
pub(crate) const MAX_NAME_BYTES: usize = 512;

/// The length of a version.
pub(crate) const VERSION_BYTES: usize = 16;

/// The way to the leader's [`Keeper`](crate::Keeper).
#[dyn_async]
pub trait Leader: Send + Sync + fmt::Debug + 'static {
    /// `None` if there is no answer. A report may be repeated.
    async fn exchange(&self, report: Report) -> Option<Answer>;
}

/// A file of the host or a setting, as one worker has it. This message is a stored format.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, prost::Message)]
pub struct Tool {
    /// The absolute path of the file, or the words by which messages name the setting.
    #[prost(string, tag = "1")]
    pub name: String,
    /// A hash of the content. It is empty if the worker lacks the tool.
    #[prost(bytes = "vec", tag = "2")]
    pub version: Vec<u8>,
}

/// The tools of a save of `run`. This message is a stored format.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct ToolList {
    /// In the order of their first use.
    #[prost(message, repeated, tag = "1")]
    pub tools: Vec<Tool>,
}

/// Names the tools that a result was made with.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Stamp {
    /// The id of the toolset, which is random and not 0.
    pub toolset: u64,
    /// How many tools the toolset had when the command had ended.
    pub tools: u32,
}

impl Stamp {
    /// The stamp of a command whose tools have changed while it ran. Its result is never served.
    pub const MIXED: Self = Self { toolset: u64::MAX, tools: 0 };
}

/// A worker's news. A node that only asks for the revision sends an empty report.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct Report {
    /// The worker's name in the cluster.
    #[prost(string, tag = "1")]
    pub worker: String,
    /// The pools whose actions it takes. The default pool has the empty name.
    #[prost(string, repeated, tag = "2")]
    pub pools: Vec<String>,
    /// The id of its present toolset.
    #[prost(fixed64, tag = "3")]
    pub toolset: u64,
    /// How many tools of the toolset come before `used`.
    #[prost(uint32, tag = "4")]
    pub used_from: u32,
    /// The next tools of the toolset.
    #[prost(message, repeated, tag = "5")]
    pub used: Vec<Tool>,
    /// The worker's versions of tools that the leader has asked for, now or earlier.
    #[prost(message, repeated, tag = "6")]
    pub checked: Vec<Tool>,
}

impl Report {
    /// Whether it keeps the limits, which an external worker may not do.
    pub(crate) fn is_valid(&self) -> bool {
        let is_valid =
            |tool: &Tool| tool.name.len() <= MAX_NAME_BYTES && tool.version.len() <= VERSION_BYTES;
        self.used.len() <= MAX_BATCH
            && self.checked.len() <= MAX_BATCH
            && self.used_from as usize + self.used.len() <= MAX_TOOLSET
            && self.used.iter().chain(&self.checked).all(is_valid)
    }
}

/// The leader's answer to a [`Report`].
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct Answer {
    /// Changes each time the inventory has been stored.
    #[prost(fixed64, tag = "1")]
    pub revision: u64,
    /// How many tools of the worker's toolset the leader has.
    #[prost(uint32, tag = "2")]
    pub recorded: u32,
    /// The names of tools whose versions the worker is to report.
    #[prost(string, repeated, tag = "3")]
    pub to_check: Vec<String>,
}
