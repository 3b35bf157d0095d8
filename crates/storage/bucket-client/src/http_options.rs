//! The timeouts, connection pool and user agent of the HTTP clients for S3, Google and Azure. The
//! retries of `object_store` are turned off here.

use object_store::{
    ClientConfigKey, ClientOptions, RetryConfig,
    aws::{AmazonS3Builder, AmazonS3ConfigKey},
};

/// The HTTP client options for all servers.
const BASE_OPTIONS: [(ClientConfigKey, &str); 5] = [
    (ClientConfigKey::ConnectTimeout, "5 seconds"),
    // Long enough that the per-attempt timeout of `retry.rs` always fires first.
    (ClientConfigKey::Timeout, "10 minutes"),
    (ClientConfigKey::PoolIdleTimeout, "60 seconds"),
    (ClientConfigKey::PoolMaxIdlePerHost, "256"),
    (ClientConfigKey::UserAgent, concat!("buildbuildbuild/", env!("CARGO_PKG_VERSION"))),
];

/// [`BASE_OPTIONS`] and the library's defaults.
pub(super) fn base_options() -> ClientOptions {
    BASE_OPTIONS
        .into_iter()
        .fold(ClientOptions::new(), |options, (key, value)| options.with_config(key, value))
}

/// Sets [`BASE_OPTIONS`] and [`no_retries`], and keeps the other options of the environment.
pub(super) fn with_base_options(builder: AmazonS3Builder) -> AmazonS3Builder {
    BASE_OPTIONS.into_iter().fold(builder.with_retry(no_retries()), |builder, (key, value)| {
        builder.with_config(AmazonS3ConfigKey::Client(key), value)
    })
}

/// `retry.rs` does the retries, under one overall deadline.
pub(super) fn no_retries() -> RetryConfig {
    RetryConfig { max_retries: 0, ..RetryConfig::default() }
}
