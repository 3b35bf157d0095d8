mod history;
mod ledger;
mod parsing;
mod reports;
mod search;
#[path = "../examples/history/simulation.rs"]
mod simulation;
mod slowdowns;
