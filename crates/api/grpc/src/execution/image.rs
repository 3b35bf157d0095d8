//! What the scheduler gets to know of an action's image: the client's login for it, and a part of the inputs that
//! stands for it.

use std::sync::Arc;

use bbb_digest::{Digest, Function};
use bbb_platform::names::{REGISTRY_PASSWORD, REGISTRY_USERNAME};
use bbb_reapi::Invalid;
use bbb_scheduler::{IMAGE_PART_BYTES, InputPart, MAX_INPUT_PARTS, RegistryLogin};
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

/// Adds a part for `image`, so that workers that have unpacked it are preferred. The smallest of `parts` may make way.
pub(super) fn with_part(parts: Arc<[InputPart]>, image: Option<&str>) -> Arc<[InputPart]> {
    let Some(image) = image else { return parts };
    let digest = Digest::of(Function::Sha256, image.as_bytes());
    let key = digest.hash().first_chunk().copied().map_or(0, u64::from_le_bytes);
    let image = InputPart { key, bytes: IMAGE_PART_BYTES };
    [image].into_iter().chain(parts.iter().copied()).take(MAX_INPUT_PARTS).collect()
}
