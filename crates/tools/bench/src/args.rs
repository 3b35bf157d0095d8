//! The flags of `buildbuildbuild bench`, the load generator, and the parsers of their values.

use std::path::PathBuf;
use std::str::FromStr;
use std::time::Duration;

use http::{HeaderMap, HeaderName, HeaderValue};

use bbb_digest::Function;
use bbb_reapi::decimal;

use crate::digest::parse_function;

/// Benchmark any Remote Execution API server: throughput, latency, server CPU time per operation,
/// and errors.
#[derive(Clone, Debug, PartialEq, Eq, clap::Args)]
pub struct Args {
    /// The server, instead of --server
    #[arg(value_name = "URL", required_unless_present_any = ["server", "list", "serve_ceiling"])]
    positional_server: Option<Address>,
    /// The server: grpc://HOST:PORT, or grpcs://HOST:PORT with TLS
    #[arg(long, value_name = "URL", conflicts_with = "positional_server")]
    server: Option<Address>,
    /// PID of a local server, for reading its CPU time and memory from /proc
    #[arg(long = "server_pid", value_name = "PID")]
    pub(crate) server_pid: Option<u32>,
    /// A second server to compare with; runs alternate between the two
    #[arg(long, value_name = "grpc://HOST:PORT")]
    pub(crate) vs: Option<Address>,
    /// PID of the --vs server
    #[arg(long = "vs_pid", value_name = "PID", requires = "vs")]
    pub(crate) vs_pid: Option<u32>,
    /// Another node of the server's cluster; the through-* workloads write to the server and read
    /// from this node
    #[arg(long, value_name = "grpc://HOST:PORT")]
    pub(crate) through: Option<Address>,
    /// PID of the --through node
    #[arg(long = "through_pid", value_name = "PID", requires = "through")]
    pub(crate) through_pid: Option<u32>,
    /// Like --through, for the --vs server
    #[arg(long = "vs_through", value_name = "grpc://HOST:PORT", requires = "vs")]
    pub(crate) vs_through: Option<Address>,
    /// PID of the --vs_through node
    #[arg(long = "vs_through_pid", value_name = "PID", requires = "vs_through")]
    pub(crate) vs_through_pid: Option<u32>,
    /// Other processes whose CPU time to report, such as more nodes or the S3 server
    #[arg(long = "also_pid", value_delimiter = ',', value_name = "PID,...")]
    pub(crate) also_pid: Vec<u32>,
    /// Also start and measure a minimal gRPC server without storage, as a baseline
    #[arg(long)]
    pub(crate) ceiling: bool,
    /// Workloads to run, by name or prefix (default: all that the server supports)
    #[arg(long, value_delimiter = ',', value_name = "NAME,...")]
    pub(crate) only: Vec<String>,
    /// List the workloads and exit
    #[arg(long)]
    pub(crate) list: bool,
    /// Runs per workload; medians are printed
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..=1000))]
    pub(crate) runs: u32,
    /// Concurrent calls; each workload runs with each value (default: see --list)
    #[arg(long, value_delimiter = ',', value_name = "N,...",
        value_parser = clap::value_parser!(u16).range(1..=10_000))]
    pub(crate) concurrency: Vec<u16>,
    /// Maximum duration of a run
    #[arg(long, default_value = "2", value_name = "SECONDS", value_parser = seconds)]
    pub(crate) duration: Duration,
    /// Maximum calls per run (default: depends on the workload)
    #[arg(long, value_parser = clap::value_parser!(u64).range(1..))]
    pub(crate) count: Option<u64>,
    /// Seconds after which a call counts as failed
    #[arg(long, default_value = "60", value_name = "SECONDS", value_parser = seconds)]
    pub(crate) timeout: Duration,
    /// Maximum bytes written per run; sets the default --count of write workloads
    #[arg(long = "write_bytes", default_value = "512MiB", value_name = "SIZE")]
    pub(crate) write_bytes: Size,
    /// Blob sizes of the ByteStream workloads
    #[arg(
        long,
        value_delimiter = ',',
        default_value = "1KiB,1MiB,256MiB",
        value_name = "SIZE,..."
    )]
    pub(crate) sizes: Vec<Size>,
    /// Data per message of a ByteStream write
    #[arg(long = "message_size", default_value = "1MiB", value_name = "SIZE")]
    pub(crate) message_size: Size,
    /// Largest HTTP/2 frame that the server may send, from 16 KiB (most clients' default) to below
    /// 16 MiB
    #[arg(long = "frame_size", default_value = "16KiB", value_name = "SIZE")]
    pub(crate) frame_size: Size,
    /// HTTP/2 connections to each server
    #[arg(long, default_value_t = 4, value_parser = clap::value_parser!(u16).range(1..=1000))]
    pub(crate) connections: u16,
    /// Instance name
    #[arg(long, default_value = "")]
    pub(crate) instance: String,
    /// Digest function
    #[arg(long = "digest_function", value_name = "NAME", value_parser = parse_function, default_value = "sha256")]
    pub(crate) digest_function: Function,
    /// Header that every call carries
    #[arg(long, value_name = "NAME=VALUE")]
    pub(crate) header: Vec<Header>,
    /// Platform property that every action asks for
    #[arg(long, value_name = "NAME=VALUE", value_parser = property)]
    pub(crate) platform: Vec<(String, String)>,
    /// Also write all results, including individual runs, to this file
    #[arg(long, value_name = "FILE")]
    pub(crate) json: Option<PathBuf>,
    /// Run as the server for --ceiling
    #[arg(long = "serve_ceiling", hide = true)]
    pub(crate) serve_ceiling: bool,
}

impl Args {
    /// Whether any server has a `grpcs://` address.
    pub fn uses_tls(&self) -> bool {
        let others = [&self.vs, &self.through, &self.vs_through].into_iter().flatten();
        others.chain(self.server()).any(|address| address.is_tls)
    }

    pub(crate) fn server(&self) -> Option<&Address> {
        self.server.as_ref().or(self.positional_server.as_ref())
    }

    /// The headers of every call.
    pub(crate) fn headers(&self) -> HeaderMap {
        self.header.iter().map(|Header(name, value)| (name.clone(), value.clone())).collect()
    }
}

/// A server address: `grpc://HOST:PORT`, `grpcs://HOST:PORT` or `HOST:PORT`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Address {
    /// `HOST:PORT`
    pub(crate) authority: String,
    pub(crate) is_tls: bool,
}

impl FromStr for Address {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let (authority, is_tls) = match text.split_once("://") {
            None => (text, false),
            Some(("grpc" | "http", rest)) => (rest.trim_end_matches('/'), false),
            Some(("grpcs" | "https", rest)) => (rest.trim_end_matches('/'), true),
            Some((scheme, _)) => {
                return Err(format!("{scheme}:// is not supported, use grpc://HOST:PORT"));
            }
        };
        let port = authority.rsplit_once(':').and_then(|(_, port)| port.parse::<u16>().ok());
        match port {
            Some(_) if authority.parse::<http::uri::Authority>().is_ok() => {
                Ok(Self { authority: authority.to_owned(), is_tls })
            }
            _ => Err("use grpc://HOST:PORT".to_owned()),
        }
    }
}

/// A size in bytes. It is displayed exactly, because it is a part of the names of workloads.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Size(pub(crate) usize);

impl FromStr for Size {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let bytes = decimal::bytes(text).and_then(|bytes| usize::try_from(bytes.floor()).ok());
        bytes.filter(|bytes| *bytes > 0).map(Self).ok_or("use a size above 0, like 1KiB or 16MiB")
    }
}

impl std::fmt::Display for Size {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        for (shift, unit) in [(30, "GiB"), (20, "MiB"), (10, "KiB")] {
            if self.0 >= 1 << shift && self.0.trailing_zeros() >= shift {
                return write!(f, "{}{unit}", self.0 >> shift);
            }
        }
        write!(f, "{}B", self.0)
    }
}

/// A header of every call.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Header(HeaderName, HeaderValue);

impl FromStr for Header {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let (name, value) = property(text)?;
        let name = name.parse().map_err(|_| format!("{name:?} is not the name of a header"))?;
        let mut value: HeaderValue =
            value.parse().map_err(|_| "invalid header value".to_owned())?;
        value.set_sensitive(true);
        Ok(Self(name, value))
    }
}

fn property(text: &str) -> Result<(String, String), String> {
    let (name, value) = text.split_once('=').ok_or("use NAME=VALUE")?;
    Ok((name.to_owned(), value.to_owned()))
}

fn seconds(text: &str) -> Result<Duration, &'static str> {
    let duration = decimal::duration_or_seconds(text).filter(|duration| !duration.is_zero());
    duration.ok_or("use seconds or a duration above 0, like 0.5 or 5min")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn addresses() {
        let good = |text: &str| text.parse::<Address>().unwrap().authority;
        assert_eq!(good("grpc://127.0.0.1:1234"), "127.0.0.1:1234");
        assert_eq!(good("grpc://[::1]:1/"), "[::1]:1");
        assert_eq!(good("localhost:80"), "localhost:80");
        for bad in ["ftp://a:1", "grpc://a", "a", "", "grpc://a:x", "grpc://a b:1"] {
            assert!(bad.parse::<Address>().is_err(), "{bad}");
        }
    }

    #[test]
    fn sizes() {
        for (text, bytes, shown) in [
            ("1KiB", 1024, "1KiB"),
            ("256MiB", 256 << 20, "256MiB"),
            ("1000", 1000, "1000B"),
            ("2048K", 2 << 20, "2MiB"),
        ] {
            let size: Size = text.parse().unwrap();
            assert_eq!((size.0, size.to_string().as_str()), (bytes, shown));
        }
        for bad in ["", "MiB", "1xb", "0", "-1", "99999999999999999999", "99999999999999999GiB"] {
            assert!(bad.parse::<Size>().is_err(), "{bad}");
        }
    }

    #[test]
    fn headers_and_durations() {
        assert!("x-token=a=b".parse::<Header>().is_ok());
        assert!("x token=a".parse::<Header>().is_err());
        assert!("x".parse::<Header>().is_err());
        assert_eq!(seconds("0.5"), Ok(Duration::from_millis(500)));
        assert_eq!(seconds("5min"), Ok(Duration::from_secs(300)));
        assert!(seconds("0").is_err() && seconds("-1").is_err() && seconds("nan").is_err());
    }
}
