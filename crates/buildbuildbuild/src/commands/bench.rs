//! The subcommand `bench`: the load generator of `bbb-bench`, with the TLS flags of the other
//! subcommands.

use bbb_flags::BenchArgs;

/// Runs the benchmark and prints the results.
///
/// # Errors
/// If the options are invalid, a server is unreachable or any call fails.
pub async fn run(BenchArgs { load, tls }: BenchArgs) -> anyhow::Result<()> {
    tls.refuse_unless(load.uses_tls())?;
    let connector = load.uses_tls().then(|| tls.connector()).transpose()?;
    bbb_bench::run(load, connector).await
}
