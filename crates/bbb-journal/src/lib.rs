//! Recorded rows in the bucket: the journal and its compaction into Parquet tables.
