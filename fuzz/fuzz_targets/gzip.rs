//! Inflating an arbitrary request body never panics, and releases its memory.
#![no_main]

use std::sync::LazyLock;

use bbb_grpc::{
    Budget,
    wire::{Request, inflated},
};
use futures::StreamExt as _;
use libfuzzer_sys::fuzz_target;
use tokio::runtime::Runtime;

const BUDGET_BYTES: u64 = 1 << 20;

static RUNTIME: LazyLock<Runtime> = LazyLock::new(|| Runtime::new().unwrap());

fuzz_target!(|body: &[u8]| {
    let mut request = Request::new(body.to_vec().into());
    request.headers_mut().insert("grpc-encoding", "gzip".parse().unwrap());
    let budget = Budget::new(BUDGET_BYTES);
    RUNTIME.block_on(async {
        inflated(request, &budget).into_body().into_data_stream().count().await
    });
    assert_eq!(budget.free_bytes(), BUDGET_BYTES);
});
