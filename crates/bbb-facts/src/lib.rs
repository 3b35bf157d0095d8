//! The rows that record what builds and nodes did, and the recorder that collects them.
