//! The faults that the S3 proxy is set to inject, and their effect on a request. Pure: the caller
//! supplies randomness and time.

use std::{fmt, time::Duration};

use http::Uri;

use super::operation::{S3Operation, parameters};

/// The active faults. The default is none.
#[derive(Clone, PartialEq, Debug, Default)]
pub struct Faults {
    /// Every request waits this long first.
    pub latency: Duration,
    /// The percentage of requests for each random fault, in the order of [`RandomFault::ALL`].
    pub percentages: [f64; RandomFault::ALL.len()],
    /// Resets every connection, including transfers in progress.
    pub outage: bool,
    /// Rejects writes with this status: 507 like MinIO, or 403 like Ceph.
    pub full: Option<u16>,
    /// Limits random faults to these request kinds. Empty means all.
    pub only: Vec<S3Operation>,
    /// The faults expire after this time.
    pub duration: Option<Duration>,
}

/// A fault that hits random requests.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum RandomFault {
    /// 500 InternalError, without the server having seen the request.
    Error,
    /// 503 SlowDown, likewise.
    SlowDown,
    /// The connection is reset before the server has seen the request.
    ResetBefore,
    /// The server processes the request, but the connection is reset before the response.
    LostResponse,
    /// Half of an object's bytes arrive, then the connection ends. Reads only.
    Truncate,
    /// One bit of the object is flipped. Reads only.
    Corrupt,
}

impl RandomFault {
    /// Every random fault, in the order of [`Faults::percentages`].
    pub const ALL: [Self; 6] = [
        Self::Error,
        Self::SlowDown,
        Self::ResetBefore,
        Self::LostResponse,
        Self::Truncate,
        Self::Corrupt,
    ];

    /// Its name in the parameters of `/faults` and in counts.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Error => "error",
            Self::SlowDown => "slow_down",
            Self::ResetBefore => "reset_before",
            Self::LostResponse => "lost_response",
            Self::Truncate => "truncate",
            Self::Corrupt => "corrupt",
        }
    }
}

/// What the proxy does with a request.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Treatment {
    /// Forwards it unchanged.
    Pass,
    /// Applies a random fault.
    Inject(RandomFault),
    /// Rejects it with this status, as a full bucket would.
    Full(u16),
    /// Resets the connection.
    Outage,
}

impl Treatment {
    /// The counter name, or `None` for `Pass`.
    pub const fn name(self) -> Option<&'static str> {
        match self {
            Self::Pass => None,
            Self::Inject(fault) => Some(fault.name()),
            Self::Full(_) => Some("full"),
            Self::Outage => Some("outage"),
        }
    }
}

impl Faults {
    /// Parses query parameters such as `latency_ms=100&error=5&only=put,part&for_s=60`.
    ///
    /// # Errors
    /// A message that names the unknown or invalid parameter.
    pub fn parse(uri: &Uri) -> Result<Self, String> {
        let mut faults = Self::default();
        for (name, value) in parameters(uri) {
            let wrong = |want| format!("{name} is '{value}', want {want}");
            match name {
                "latency_ms" => {
                    let milliseconds = value.parse().map_err(|_| wrong("milliseconds"))?;
                    faults.latency = Duration::from_millis(milliseconds);
                }
                "for_s" => {
                    let seconds = value.parse().map_err(|_| wrong("seconds"))?;
                    faults.duration = Some(Duration::from_secs(seconds));
                }
                "outage" => faults.outage = value.parse().map_err(|_| wrong("true or false"))?,
                "full" if ["507", "403"].contains(&value) => faults.full = value.parse().ok(),
                "full" => return Err(wrong("507 or 403")),
                "only" => {
                    let kinds = value.split(',').map(S3Operation::named).collect::<Option<_>>();
                    faults.only =
                        kinds.ok_or_else(|| wrong("kinds of requests, as in 'put,part'"))?;
                }
                _ => {
                    let fault = RandomFault::ALL.into_iter().position(|fault| fault.name() == name);
                    let fault = fault.ok_or_else(|| format!("unknown fault '{name}'"))?;
                    let percent =
                        value.parse().ok().filter(|percent| (0.0..=100.0).contains(percent));
                    faults.percentages[fault] = percent.ok_or_else(|| wrong("0 to 100"))?;
                }
            }
        }
        let sum: f64 = faults.percentages.iter().sum();
        if sum > 100.0 {
            return Err(format!("fault percentages add up to {sum}, more than 100"));
        }
        Ok(faults)
    }

    /// Decides what happens to a request, given a random `roll` in `0.0..100.0`.
    pub fn treatment(&self, kind: S3Operation, roll: f64) -> Treatment {
        if self.outage {
            return Treatment::Outage;
        }
        if let Some(status) = self.full.filter(|_| kind.uses_space()) {
            return Treatment::Full(status);
        }
        if !self.only.is_empty() && !self.only.contains(&kind) {
            return Treatment::Pass;
        }
        let mut below = 0.0;
        for (fault, percent) in RandomFault::ALL.into_iter().zip(self.percentages) {
            below += percent;
            if roll < below {
                let of_reads = matches!(fault, RandomFault::Truncate | RandomFault::Corrupt);
                return if of_reads && kind != S3Operation::Get {
                    Treatment::Pass
                } else {
                    Treatment::Inject(fault)
                };
            }
        }
        Treatment::Pass
    }
}

impl fmt::Display for Faults {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if *self == Self::default() {
            return f.write_str("none");
        }
        write!(f, "latency_ms={} outage={}", self.latency.as_millis(), self.outage)?;
        for (fault, percent) in RandomFault::ALL.into_iter().zip(self.percentages) {
            write!(f, " {}={percent}", fault.name())?;
        }
        if let Some(status) = self.full {
            write!(f, " full={status}")?;
        }
        for (index, kind) in self.only.iter().enumerate() {
            write!(f, "{}{kind}", if index == 0 { " only=" } else { "," })?;
        }
        self.duration.map_or(Ok(()), |duration| write!(f, " for_s={}", duration.as_secs()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(text: &str) -> Result<Faults, String> {
        Faults::parse(&text.parse::<Uri>().unwrap())
    }

    #[test]
    fn parses_and_prints_faults() {
        let faults =
            parse("/faults?latency_ms=100&error=5&corrupt=0.5&only=get,part&full=507&for_s=60")
                .unwrap();
        assert_eq!(faults.latency, Duration::from_millis(100));
        assert_eq!(faults.duration, Some(Duration::from_secs(60)));
        assert_eq!(
            faults.to_string(),
            "latency_ms=100 outage=false error=5 slow_down=0 reset_before=0 lost_response=0 \
             truncate=0 corrupt=0.5 full=507 only=get,part for_s=60"
        );
        assert_eq!(parse("/faults").unwrap().to_string(), "none");
    }

    #[test]
    fn rejects_invalid_parameters() {
        for text in [
            "?latency=1",
            "?error=101",
            "?error=-1",
            "?error=60&slow_down=60",
            "?only=steal",
            "?full=500",
        ] {
            assert!(parse(&format!("/faults{text}")).is_err(), "{text}");
        }
    }

    #[test]
    fn each_chance_gets_its_share() {
        let faults = parse("/?error=10&slow_down=20&lost_response=30").unwrap();
        let at = |roll| faults.treatment(S3Operation::Put, roll);
        assert_eq!(at(9.9), Treatment::Inject(RandomFault::Error));
        assert_eq!(at(10.0), Treatment::Inject(RandomFault::SlowDown));
        assert_eq!(at(59.9), Treatment::Inject(RandomFault::LostResponse));
        assert_eq!(at(60.0), Treatment::Pass);
    }

    #[test]
    fn only_reads_are_corrupted() {
        let faults = parse("/?corrupt=100").unwrap();
        assert_eq!(
            faults.treatment(S3Operation::Get, 50.0),
            Treatment::Inject(RandomFault::Corrupt)
        );
        assert_eq!(faults.treatment(S3Operation::Put, 50.0), Treatment::Pass);
    }

    #[test]
    fn a_full_bucket_can_be_read() {
        let faults = parse("/?full=507").unwrap();
        assert_eq!(faults.treatment(S3Operation::Put, 50.0), Treatment::Full(507));
        assert_eq!(faults.treatment(S3Operation::Part, 50.0), Treatment::Full(507));
        assert_eq!(faults.treatment(S3Operation::Get, 50.0), Treatment::Pass);
        assert_eq!(faults.treatment(S3Operation::Delete, 50.0), Treatment::Pass);
    }

    #[test]
    fn other_kinds_are_left_alone() {
        let faults = parse("/?error=100&only=put").unwrap();
        assert_eq!(faults.treatment(S3Operation::Put, 0.0), Treatment::Inject(RandomFault::Error));
        assert_eq!(faults.treatment(S3Operation::Get, 0.0), Treatment::Pass);
    }
}
