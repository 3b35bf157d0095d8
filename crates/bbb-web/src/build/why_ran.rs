//! Why the actions of a build ran, grouped by root cause.

use super::invocation::Invocation;
use crate::conclusion::Conclusion;
use crate::visit::Visit;

pub(super) async fn conclusions(_visit: &Visit, _build: &Invocation) -> Vec<Conclusion> {
    Vec::new()
}
