//! Checks of the parsers against arbitrary input, for the fuzz target `object` and for property
//! tests.

use crate::{
    answers::{ErrorClass, ServerFault},
    aws::ini::{self, ProfileFile},
    folder::mount::nfs_options,
};

/// Checks that a profile's setting is found after any preceding text in an AWS config file.
pub fn any_aws_config(above: &[u8]) {
    let text = bbb_textfile::decode(above) + "\n[profile x]\nregion = here\n";
    let settings = ini::profile(&text, ProfileFile::Config, "x").unwrap_or_default();
    assert_eq!(settings["region"], "here");
}

/// Checks that the last mount of a folder is found after any preceding lines of a mount table.
pub fn any_mount_table(above: &[u8]) {
    let table = String::from_utf8_lossy(above) + "\nnas:/x /a\\040b nfs4 hard 0 0\n";
    assert_eq!(nfs_options(&table, "/a b".as_ref()), Some("hard"));
}

/// Checks that only a response with an error code counts as a missing object or a full bucket.
pub fn any_error_response(status: u16, body: &[u8]) {
    let fault = ServerFault::parse(status, body);
    if matches!(fault.class(), ErrorClass::Missing | ErrorClass::Full) {
        assert!(!fault.code.is_empty(), "{fault}");
    }
}

#[cfg(test)]
proptest::proptest! {
    #[test]
    fn only_an_error_code_means_missing_or_full(body in "(</?Code>|</?Message>|NoSuchKey|.){0,8}") {
        for status in [403, 404, 507] {
            any_error_response(status, body.as_bytes());
        }
    }

    #[test]
    fn mount_is_found_after_arbitrary_bytes(bytes: Vec<u8>) {
        any_mount_table(&bytes);
    }
}
