//! The headers with an action's secrets give only values that a process can have.

#![no_main]

use bbb_grpc::execution::SentSecrets;
use libfuzzer_sys::fuzz_target;

fuzz_target!(|header: &str| {
    let select = |sent: &SentSecrets| sent.select(&["TOKEN".to_owned()].into());
    for add in [SentSecrets::add_unencoded, SentSecrets::add_base64] {
        let mut sent = SentSecrets::default();
        _ = add(&mut sent, header);
        match select(&sent) {
            Ok(secrets) => {
                let [(name, value)] = secrets.expose() else { panic!("one secret was named") };
                assert!(name == "TOKEN" && !value.trim().is_empty() && !value.contains('\0'));
            }
            // The error repeats nothing of the header.
            missing => assert_eq!(missing, select(&SentSecrets::default())),
        }
    }
});
