//! Parser invariants that must hold for any client input. The fuzz targets and the property tests
//! below check them.

use bbb_digest::Function;

use crate::{Action, Command, Directory, Resource, Tree};

/// Decodes arbitrary bytes as a directory, a tree, a command and an action.
///
/// # Panics
/// If a parser accepts a name or path that could escape its directory, or options that reserve less
/// memory than their shared memory needs.
pub fn check_message(bytes: &[u8]) {
    if let Ok(directory) = Directory::decode(Function::Sha256, bytes) {
        for name in directory.names() {
            let name = name.as_str();
            assert!(!matches!(name, "" | "." | "..") && !name.contains(['/', '\0']));
        }
    }
    if let Ok(command) = Command::decode(bytes) {
        if let Ok(options) = command.platform.options() {
            assert!(Some(options.reservation().memory_bytes) >= options.shared_memory_bytes);
        }
        assert!(command.working_directory.segments().all(|segment| segment != ".."));
        for output in command.outputs.iter() {
            assert!(output.path.segments().all(|segment| segment != ".."));
        }
    }
    let _ = Tree::decode(Function::Sha256, bytes);
    let _ = Action::decode(Function::Sha256, bytes);
}

/// Parses arbitrary text as a resource name.
///
/// # Panics
/// If an accepted blob name does not round-trip through `Display`.
pub fn check_resource_name(name: &str) {
    if let Ok(Resource::Blob(blob)) = Resource::parse(name) {
        assert_eq!(Resource::parse(&blob.to_string()), Ok(Resource::Blob(blob)));
    }
}

#[cfg(test)]
mod tests {
    use bbb_digest::Digest;
    use proptest::prelude::*;
    use prost::Message as _;

    use super::*;
    use crate::{ToProto as _, proto::reapi};

    /// An encoded directory with some bytes of it changed: random bytes alone rarely get past the
    /// first field.
    fn damaged_directory() -> impl Strategy<Value = Vec<u8>> {
        let digest = Digest::of(Function::Sha256, b"x").to_proto();
        let file = |name: String| reapi::FileNode {
            name,
            digest: Some(digest.clone()),
            ..Default::default()
        };
        let directory = reapi::Directory {
            files: vec![file("a".into()), file("b".into())],
            ..Default::default()
        };
        let encoded = directory.encode_to_vec();
        let changes = prop::collection::vec((any::<prop::sample::Index>(), any::<u8>()), 0..4);
        changes.prop_map(move |changes| {
            let mut bytes = encoded.clone();
            for (at, byte) in changes {
                let at = at.index(bytes.len());
                bytes[at] = byte;
            }
            bytes
        })
    }

    proptest! {
        #[test]
        fn any_bytes_are_a_message_or_refused(bytes: Vec<u8>) {
            check_message(&bytes);
        }

        #[test]
        fn damaged_messages_are_read_or_refused(bytes in damaged_directory()) {
            check_message(&bytes);
        }

        #[test]
        fn any_text_is_a_resource_name_or_refused(
            name in "(a|\\.\\.|/|blobs|uploads|compressed-blobs|zstd|sha256tree|[0-9a-f]{64}|-?[0-9]{1,20}|\\PC){0,12}"
        ) {
            check_resource_name(&name);
        }
    }
}
