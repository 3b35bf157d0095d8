//! The pages and their JSON.
//!
//! A handler takes a `Visit`, gathers a view that can be serialized, and passes it to
//! `Visit::answer` with the function that draws it. So HTML and JSON always have the same content.

mod error;
mod raw;
mod router;
mod routes;
mod site;
mod urls;
mod visit;

pub use router::router;
pub use site::Site;
