//! Gives the services the `Caller` that the router has attached to a request.

use bbb_access::Caller;
use http::Extensions;

/// The caller of a request with these extensions. If the policy lets every client do everything,
/// the router attaches none, to save an allocation.
pub(crate) fn of(extensions: &Extensions) -> Caller {
    extensions.get().cloned().unwrap_or(Caller::ANONYMOUS)
}
