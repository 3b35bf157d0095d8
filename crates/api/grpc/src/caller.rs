//! Gives the services the `Caller` that the router has attached to a request.

use bbb_access::Caller;
use http::Extensions;

/// The caller of a request with these extensions. A call that needs no right may have none, if its
/// credential is wrong.
pub(crate) fn of(extensions: &Extensions) -> Caller {
    extensions.get().cloned().unwrap_or(Caller::ANONYMOUS)
}
