//! Reads the client's login for the registry of an action's image.

use std::sync::Arc;

use bbb_platform::names::{REGISTRY_PASSWORD, REGISTRY_USERNAME};
use bbb_reapi::Invalid;
use bbb_scheduler::RegistryLogin;
use http::HeaderMap;

/// BuildBuddy's clients send properties that must not be stored as headers with this prefix.
const HEADER_PREFIX: &str = "x-buildbuddy-platform.";

/// The longest user name or password. Nodes hold them until the action ends. Tokens of cloud registries have about 2 KiB.
const MAX_LOGIN_BYTES: usize = 8 << 10;

/// The login for a registry in the headers of a request.
///
/// # Errors
/// If a header is too long, or no text.
pub fn registry_login(headers: &HeaderMap) -> Result<Option<Arc<RegistryLogin>>, Invalid> {
    let header = |property: &str| {
        let name = format!("{HEADER_PREFIX}{property}");
        let bytes = headers.get(&name).map_or(&[][..], |value| value.as_bytes());
        match str::from_utf8(bytes) {
            Ok(text) if text.len() <= MAX_LOGIN_BYTES => Ok(text.to_owned()),
            _ => {
                Err(Invalid::new(name, format!("must be text of at most {MAX_LOGIN_BYTES} bytes")))
            }
        }
    };
    let username = header(REGISTRY_USERNAME)?;
    let password = header(REGISTRY_PASSWORD)?;
    let is_given = !username.is_empty() || !password.is_empty();
    Ok(is_given.then(|| Arc::new(RegistryLogin { username, password })))
}
