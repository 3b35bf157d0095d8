//! The local, rebuildable index that answers questions about recorded rows.
