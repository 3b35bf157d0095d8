//! The warnings about a bucket's lifecycle rules and versioning, which `retention.rs` produces for
//! the node's health report and for `doctor`.

/// The class of a [`RetentionFinding`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RetentionKind {
    /// A lifecycle rule deletes or archives objects that the nodes rely on.
    LifecycleRule,
    /// Versioning keeps the objects that expire.
    Versioning,
    /// The server does not show a setting, so it may or may not be harmful.
    Unknown,
}

impl RetentionKind {
    /// Whether the setting is known to do harm.
    pub fn is_hazard(self) -> bool {
        self != Self::Unknown
    }
}

/// A setting of the bucket that works against the cache, or that cannot be read.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RetentionFinding {
    /// The class of the finding.
    pub kind: RetentionKind,
    /// What was found: one line in lower case.
    pub what: String,
    /// The consequence, as a sentence.
    pub consequence: &'static str,
    /// The remedy, as a sentence.
    pub remedy: &'static str,
}
