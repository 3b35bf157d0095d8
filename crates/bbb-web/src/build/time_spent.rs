//! Where the time of a build went, or what a running build waits for.

use super::invocation::Invocation;
use crate::conclusion::Conclusion;
use crate::visit::Visit;

pub(super) async fn conclusions(_visit: &Visit, _build: &Invocation) -> Vec<Conclusion> {
    Vec::new()
}
