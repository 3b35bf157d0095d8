//! The table `tool_caches`, which `bbb-tool-caches` fills. The doc comments are also the manual's
//! text.

use crate::declare::table;

table! {
    /// The use of one tool's HTTP cache by one identity on one node, summed over up to a minute.
    ToolCacheRow = "tool_caches" {
        /// The end of the period.
        ts,
        /// The tool, as `setup` names it.
        tool: String,
        /// The verified identity of the client; empty without a policy.
        identity: String,
        /// Lookups that found an entry.
        hits: u64,
        /// Lookups that found none.
        misses: u64,
        /// Entries that were stored.
        uploads: u64,
        /// Uploads that were refused, for a lack of rights or for their size.
        refused: u64,
        /// The size of the content that was served.
        read_bytes: u64,
        /// The size of the content that was stored, before equal content is merged.
        written_bytes: u64,
        /// How long the entries that were hit took to make.
        saved_us: u64,
    }
}
