//! Reading an arbitrary bucket object either fails or returns the right blob.
#![no_main]

use bbb_bucket::hostile;
use libfuzzer_sys::fuzz_target;

fuzz_target!(|input: (u64, u16, &[u8], &[u8])| {
    let (size_bytes, cut, one, other) = input;
    hostile::any_aws_config(one);
    hostile::any_mount_table(one);
    hostile::any_pack(one);
    hostile::any_object(one, other);
    hostile::any_index(size_bytes, one, other, usize::from(cut) + 1);
});
