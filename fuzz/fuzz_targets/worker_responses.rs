//! What a persistent worker prints, in both protocols.

#![no_main]

use bbb_worker::Protocol;
use libfuzzer_sys::fuzz_target;

fuzz_target!(|bytes: &[u8]| {
    for protocol in [Protocol::Protobuf, Protocol::Json] {
        if let Ok(Some(response)) = protocol.decode(bytes) {
            assert!(response.output.len() < bytes.len());
            assert!(protocol.decode(&bytes[..bytes.len() / 2]).is_ok());
        }
    }
});
