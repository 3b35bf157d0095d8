//! Decodes and validates `Action` messages read from the CAS before execution.

use std::time::Duration;

use bbb_digest::{Digest, Function};
use prost::Message as _;

use crate::{Command, Invalid, Properties, parts, proto::reapi, required_digest, time};

/// A validated `Action`: a command and its input tree.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Action {
    /// The digest of the [`Command`].
    pub command: Digest,
    /// The digest of the root [`Directory`](crate::Directory) of the inputs.
    pub input_root: Digest,
    /// How long the command may run. `None` selects the server's default.
    pub timeout: Option<Duration>,
    /// Whether the result must neither be cached nor shared with an equal action in flight.
    pub do_not_cache: bool,
    /// The worker requirements, if set on the action (API 2.2). Otherwise the command's apply.
    pub platform: Option<Properties>,
}

impl Action {
    /// Decodes an action whose digests use `function`.
    ///
    /// # Errors
    /// If the message is malformed or a field is invalid.
    pub fn decode(function: Function, bytes: &[u8]) -> Result<Self, Invalid> {
        parts::check_stored(parts::ACTION, bytes)?;
        let action = reapi::Action::decode(bytes).map_err(|error| {
            Invalid::new("action", format!("is not a valid Action message: {error}"))
        })?;
        let digest = |field, value| {
            required_digest(function, field, value).map_err(|invalid| invalid.within("action"))
        };
        Ok(Self {
            command: digest("command_digest", action.command_digest.as_ref())?,
            input_root: digest("input_root_digest", action.input_root_digest.as_ref())?,
            timeout: (action.timeout.as_ref())
                .map(|timeout| {
                    time::duration(timeout).map_err(|error| error.within("action.timeout"))
                })
                .transpose()?,
            do_not_cache: action.do_not_cache,
            platform: action.platform.map(Properties::from),
        })
    }

    /// The properties that apply: the action's own if it has any, otherwise those of its command.
    pub fn properties<'a>(&'a self, command: &'a Command) -> &'a Properties {
        self.platform.as_ref().filter(|own| !own.is_empty()).unwrap_or(&command.platform)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{ToProto, proto::protobuf};

    fn valid() -> reapi::Action {
        reapi::Action {
            command_digest: Some(Digest::of(Function::Sha256, b"c").to_proto()),
            input_root_digest: Some(Digest::of(Function::Sha256, b"i").to_proto()),
            ..Default::default()
        }
    }

    #[test]
    fn decodes_valid_action() {
        let action = Action::decode(Function::Sha256, &valid().encode_to_vec()).unwrap();
        assert_eq!(action.command, Digest::of(Function::Sha256, b"c"));
        assert_eq!(action.timeout, None);
    }

    #[test]
    fn error_names_the_invalid_field() {
        let field = |action: reapi::Action| {
            Action::decode(Function::Sha256, &action.encode_to_vec()).unwrap_err().field
        };
        assert_eq!(field(reapi::Action::default()), "action.command_digest");
        let timeout = Some(protobuf::Duration { seconds: -3, nanos: 0 });
        assert_eq!(field(reapi::Action { timeout, ..valid() }), "action.timeout.duration");
        assert_eq!(Action::decode(Function::Sha256, b"\xff\xff").unwrap_err().field, "action");
    }
}
