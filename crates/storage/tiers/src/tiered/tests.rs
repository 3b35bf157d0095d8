//! Tests of a real local cache over a backing store whose faults and pace the test controls.

mod bucket;
mod fetches;
mod rig;
mod roads;
mod stack;
mod stress;
mod write_back;
mod writes;
