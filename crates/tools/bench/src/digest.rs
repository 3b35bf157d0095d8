//! Digest helpers for the load generator: hashes data to protobuf digests, and names the digest
//! function in requests and ByteStream resource names.

use bbb_digest::{Function, Hasher};
use bbb_reapi::{ToProto as _, function_code, proto::reapi};

/// A digest as it goes over the wire: lower-case hexadecimal hash and size in bytes.
pub(crate) type Digest = reapi::Digest;

/// Parses `--digest_function`.
pub(crate) fn parse_function(name: &str) -> Result<Function, String> {
    Function::from_name(name).ok_or_else(|| {
        let names: Vec<_> = Function::ALL.iter().map(|function| function.name()).collect();
        format!("expected one of {}", names.join(", "))
    })
}

/// How a digest function appears in requests.
pub(crate) trait FunctionExt {
    /// The number of this function in the Remote Execution API.
    fn proto_value(self) -> i32;

    /// The function's resource name segment. Empty if the hash length implies the function.
    fn resource_segment(self) -> String;

    /// The digest of `data`.
    fn digest(self, data: &[u8]) -> Digest;
}

impl FunctionExt for Function {
    fn proto_value(self) -> i32 {
        function_code(self).into()
    }

    fn resource_segment(self) -> String {
        if self.is_inferred() { String::new() } else { format!("{self}/") }
    }

    fn digest(self, data: &[u8]) -> Digest {
        bbb_digest::Digest::of(self, data).to_proto()
    }
}

pub(crate) fn finish(hasher: Hasher) -> Digest {
    hasher.finish().to_proto()
}
