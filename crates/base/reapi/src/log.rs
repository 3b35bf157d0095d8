//! Resource names of logs, in the forms that `build.bazel.remote.logstream.v1.LogStream` defines.
//!
//! A name encodes the hosting node and the start time, so a live or finished log can be located
//! without an index. At least 88 bits are random, so names cannot be guessed.

use std::fmt;

use bbb_digest::{Digest, Function, InstanceName};

/// The path segment that precedes the log ID.
pub(crate) const SEGMENT: &str = "logstreams";

/// A hash of the name of the node that hosts a live log. After a rare collision, readers look for
/// the log on both nodes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct LogHost(pub u64);

impl LogHost {
    /// Hashes a node name.
    pub fn of_node(name: &str) -> Self {
        let digest = Digest::of(Function::Sha256, name.as_bytes());
        Self(digest.hash().iter().take(8).fold(0, |host, byte| host << 8 | u64::from(*byte)))
    }
}

/// The source of a log's content.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum Channel {
    /// The standard output of an action.
    Stdout,
    /// The standard error of an action.
    Stderr,
    /// Data that a client appends with `ByteStream.Write`.
    Written,
}

impl Channel {
    const ALL: [Self; 3] = [Self::Stdout, Self::Stderr, Self::Written];

    const fn letter(self) -> &'static str {
        match self {
            Self::Stdout => "o",
            Self::Stderr => "e",
            Self::Written => "w",
        }
    }
}

/// The unique ID of a log.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct LogId {
    /// The node that hosts the log while it is live.
    pub host: LogHost,
    /// The top 32 bits are the start time in Unix seconds. The rest make the ID unique.
    pub number: u128,
    /// The source of the content.
    pub channel: Channel,
}

impl LogId {
    /// The start time in Unix seconds.
    pub const fn began(&self) -> u32 {
        (self.number >> 96) as u32
    }

    /// Parses the exact form that [`fmt::Display`] writes.
    pub fn parse(text: &str) -> Option<Self> {
        let (host, rest) = text.split_once('-')?;
        let (number, letter) = rest.split_once('-')?;
        let host = LogHost(u64::try_from(hex(host, 16)?).ok()?);
        let channel = Channel::ALL.into_iter().find(|channel| channel.letter() == letter)?;
        Some(Self { host, number: hex(number, 32)?, channel })
    }
}

impl fmt::Display for LogId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}-{:032x}-{}", self.host.0, self.number, self.channel.letter())
    }
}

/// The name for reading a log: `{instance}/logstreams/{id}`.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct LogResource {
    /// The segments before `logstreams`; empty for the default instance.
    pub instance: InstanceName,
    /// The segment after `logstreams`.
    pub id: LogId,
}

impl fmt::Display for LogResource {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if !self.instance.is_empty() {
            write!(f, "{}/", self.instance)?;
        }
        write!(f, "{SEGMENT}/{}", self.id)
    }
}

/// The name for writing a log: `{instance}/logstreams/{id}/{token}`.
#[derive(Clone, PartialEq, Eq)]
pub struct LogWriteResource {
    /// The name under which the same log is read.
    pub log: LogResource,
    /// The secret that grants write access.
    pub token: u128,
}

impl fmt::Display for LogWriteResource {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{:032x}", self.log, self.token)
    }
}

/// Omits the token.
impl fmt::Debug for LogWriteResource {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("LogWriteResource").field("log", &self.log).finish_non_exhaustive()
    }
}

/// A parsed log resource name.
pub(crate) enum LogName {
    Read(LogResource),
    Write(LogWriteResource),
}

/// Parses a log resource name. Returns `None` if the segments do not have that shape.
pub(crate) fn parse(segments: &[&str]) -> Option<Result<LogName, String>> {
    let at = segments.iter().rposition(|segment| *segment == SEGMENT)?;
    let instance = segments[..at].join("/");
    let rest = &segments[at + 1..];
    let (id, token) = match rest {
        [id] => (id, None),
        [id, token] => (id, Some(token)),
        _ => return None,
    };
    let instance: InstanceName = match instance.parse() {
        Ok(instance) => instance,
        Err(error) => return Some(Err(format!("{error}"))),
    };
    let Some(id) = LogId::parse(id) else {
        return Some(Err("has no log id after logstreams".into()));
    };
    let log = LogResource { instance, id };
    let Some(token) = token else { return Some(Ok(LogName::Read(log))) };
    Some(match hex(token, 32) {
        Some(token) => Ok(LogName::Write(LogWriteResource { log, token })),
        None => Err("has no token after the log id".into()),
    })
}

/// Parses exactly `digits` lowercase hex digits.
fn hex(text: &str, digits: usize) -> Option<u128> {
    let plain = |byte: u8| matches!(byte, b'0'..=b'9' | b'a'..=b'f');
    (text.len() == digits && text.bytes().all(plain))
        .then(|| u128::from_str_radix(text, 16).ok())
        .flatten()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Resource;

    fn log(instance: &str) -> LogResource {
        let id = LogId {
            host: LogHost::of_node("a"),
            number: 0x0123_4567_89ab_cdef_0123_4567_89ab_cdef,
            channel: Channel::Stderr,
        };
        LogResource { instance: instance.parse().unwrap(), id }
    }

    #[test]
    fn names_round_trip() {
        for instance in ["", "main", "a/logstreams"] {
            let log = log(instance);
            assert_eq!(Resource::parse(&log.to_string()).unwrap(), Resource::Log(log.clone()));
            let write = LogWriteResource { log, token: 7 };
            assert_eq!(Resource::parse(&write.to_string()).unwrap(), Resource::LogWrite(write));
        }
        assert_eq!(log("").id.began(), 0x0123_4567);
    }

    #[test]
    fn rejects_malformed_names() {
        let good = log("").to_string();
        for bad in [
            "logstreams",
            "logstreams/",
            "logstreams/x",
            &good[..good.len() - 1],
            &format!("{good}x"),
            &format!("{good}/"),
            &format!("{good}/1"),
            &format!("a//{good}"),
            &good.to_uppercase(),
        ] {
            assert_eq!(Resource::parse(bad).unwrap_err().field, "resource_name", "{bad}");
        }
    }

    #[test]
    fn debug_output_hides_the_token() {
        let write = LogWriteResource { log: log(""), token: 0xdead_beef };
        assert!(!format!("{write:?}").contains("beef"));
    }
}
