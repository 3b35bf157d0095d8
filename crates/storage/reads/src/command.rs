//! The key under which read sets are recorded: a hash of an `Action` without its input root.
//! Actions with the same key are candidates for reusing each other's results.

use bbb_digest::{Digest, Function, InstanceName};
use prost::encoding::{DecodeContext, decode_key, skip_field};

/// The number of `input_root_digest` in the message `Action`.
const INPUT_ROOT_FIELD: u32 = 2;

/// Identifies all actions of an instance that differ only in their input trees.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CommandKey(pub(crate) Digest);

impl CommandKey {
    /// How every [`Self::id`] begins.
    pub const ID_PREFIX: &str = "reuse_";

    /// The key of an encoded `Action` whose digest has `function`. Keys are stored, so the
    /// derivation must not change.
    ///
    /// The message is not decoded, so that fields which this version does not know count too.
    pub fn of(instance: &InstanceName, function: Function, mut action: &[u8]) -> Self {
        let mut hashed = format!("bbb command 1\0{instance}\0{function}\0").into_bytes();
        while let Some((number, field)) = first_field(action) {
            if number != INPUT_ROOT_FIELD {
                hashed.extend(field);
            }
            action = &action[field.len()..];
        }
        hashed.extend(action);
        Self(Digest::of(Function::Sha256, &hashed))
    }

    /// A short ID, for display and for file names.
    pub fn id(self) -> String {
        format!("{}{}", Self::ID_PREFIX, &self.0.hex().as_str()[..32])
    }
}

/// The number and all bytes of a message's first field. `None` at the end, or if it is malformed.
fn first_field(message: &[u8]) -> Option<(u32, &[u8])> {
    let mut rest = message;
    let (number, wire_type) = decode_key(&mut rest).ok()?;
    skip_field(wire_type, number, &mut rest, DecodeContext::default()).ok()?;
    Some((number, &message[..message.len() - rest.len()]))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn id(instance: &str, action: &[u8]) -> String {
        CommandKey::of(&instance.parse().unwrap(), Function::Sha256, action).id()
    }

    #[test]
    fn all_but_the_input_root_counts() {
        let first = id("", b"\x0a\x01c\x12\x01i");
        assert_eq!(id("", b"\x0a\x01c\x12\x02jj"), first);
        assert_ne!(id("other", b"\x0a\x01c\x12\x01i"), first);
        assert_ne!(id("", b"\x0a\x01d\x12\x01i"), first);
        let unknown_field = b"\x0a\x01c\x12\x01i\x78\x01";
        assert_ne!(id("", unknown_field), first);
    }
}
