//! Tests of the reports. `reports` uses a few rows that each test lists; `slowdowns` and `accuracy`
//! use simulated weeks of builds.

mod accuracy;
mod ground_truth;
mod history;
mod parsing;
mod reports;
#[path = "../examples/history/simulation.rs"]
mod simulation;
mod slowdowns;
