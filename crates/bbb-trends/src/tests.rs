mod parsing;
mod reports;
#[path = "../examples/history/simulation.rs"]
mod simulation;
mod slowdowns;
