//! Tests of format 2, in simulated time unless they need real threads.

mod costs;
mod damage;
mod dormant;
mod expiry;
mod faults;
mod losses;
mod quota;
mod rig;
mod sharing;
mod simulation;
mod space;
mod upgrade;
mod upkeep;
