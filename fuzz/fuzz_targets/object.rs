//! Reading an arbitrary bucket object either fails or returns the right blob.
#![no_main]

use bbb_bucket_client::hostile::{any_aws_config, any_error_response, any_mount_table};
use bbb_bucket_format1::hostile::{any_index, any_object};
use bbb_bucket_packs::hostile::any_pack;
use libfuzzer_sys::fuzz_target;

fuzz_target!(|input: (u64, u16, &[u8], &[u8])| {
    let (size_bytes, cut, one, other) = input;
    any_aws_config(one);
    any_mount_table(one);
    any_error_response(cut % 600, one);
    any_pack(one);
    any_object(one, other);
    any_index(size_bytes, one, other, usize::from(cut) + 1);
});
