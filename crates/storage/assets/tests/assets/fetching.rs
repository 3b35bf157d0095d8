//! Tests of fetching blobs from well-behaved and misbehaving servers.

mod addresses;
mod caching;
mod credentials;
mod environment;
mod hostile;
mod proxies;
mod redirects;
mod resumed;
mod retries;
mod slow;
mod tls;

/// Content larger than the spool's buffer.
fn big() -> Vec<u8> {
    (0..3_000_000_u32).map(|number| ((number.wrapping_mul(7919)) >> 8) as u8).collect()
}
