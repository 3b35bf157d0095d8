//! The subcommand `log`, which follows a live log.
//!
//! It prints only the log's bytes. While the node is unavailable, it retries from the current
//! offset a limited number of times.

use std::{io::Write, time::Duration};

use anyhow::Context as _;
use bbb_reapi::proto::bytestream::{ReadRequest, byte_stream_client::ByteStreamClient};
use tonic::{Code, Request, Status, metadata::MetadataMap};

use crate::connection::{Connection, ServerArgs};

/// How often in a row a node may fail to answer.
const MAX_FAILURES: u32 = 30;
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// Why reading a log stopped.
#[derive(Debug)]
enum ReadError {
    Status(Status),
    Output(std::io::Error),
}

/// The command line of `log`.
#[derive(Clone, Debug, PartialEq, Eq, clap::Args)]
pub struct Args {
    /// The log's name, as in an operation's metadata. The node's URL may stand before it instead of --server
    #[arg(value_name = "NAME")]
    first: String,
    #[arg(hide = true)]
    second: Option<String>,
    #[command(flatten)]
    server: ServerArgs,
}

/// Prints a log until it ends.
///
/// # Errors
/// If the log is missing or truncated, the node stays unavailable, or writing to `out` fails.
pub(crate) async fn run(
    Args { first, second, server }: Args,
    out: &mut impl Write,
) -> anyhow::Result<()> {
    // The arguments are `[URL] NAME`.
    let (url, name) = match second {
        Some(name) => (Some(first), name),
        None => (None, first),
    };
    let connection = server.or_positional(url)?.connect_lazily().await?;
    let mut offset = 0;
    let mut failures = 0;
    loop {
        let before = offset;
        let status = match read(&connection, &name, &mut offset, out).await {
            Ok(()) => return Ok(()),
            Err(ReadError::Output(error)) => return Err(error).context("cannot print the log"),
            Err(ReadError::Status(status)) => status,
        };
        // A read that made progress starts a new count.
        failures = if offset > before { 1 } else { failures + 1 };
        if status.code() != Code::Unavailable || failures > MAX_FAILURES {
            anyhow::bail!("{name}: {}", status.message());
        }
        tokio::time::sleep(RETRY_DELAY).await;
    }
}

/// Prints a log from `offset` and advances `offset`.
async fn read(
    connection: &Connection,
    name: &str,
    offset: &mut i64,
    out: &mut impl Write,
) -> Result<(), ReadError> {
    let request =
        ReadRequest { resource_name: name.to_owned(), read_offset: *offset, read_limit: 0 };
    let mut request = Request::new(request);
    *request.metadata_mut() = MetadataMap::from_headers(connection.headers.clone());
    let mut client = ByteStreamClient::new(connection.channel.clone());
    let mut pieces = client.read(request).await.map_err(ReadError::Status)?.into_inner();
    while let Some(piece) = pieces.message().await.map_err(ReadError::Status)? {
        out.write_all(&piece.data).and_then(|()| out.flush()).map_err(ReadError::Output)?;
        *offset += piece.data.len() as i64;
    }
    Ok(())
}
