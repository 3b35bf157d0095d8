//! Decides which requests of one client fail, and how.

use std::{collections::HashMap, time::Duration};

use bytes::Bytes;
use object_store::{Error, Result, path::Path};
use rand::{RngExt as _, SeedableRng as _, rngs::StdRng};
use tokio::time::Instant;

use crate::request::{Op, Request};

/// The faults to inject. Numbers are probabilities per request, between 0 and 1. Deletes only hang,
/// and listings only hang or have an outage.
#[derive(Clone, Copy, Debug, Default)]
pub struct Faults {
    /// The server answers with an error, and has done nothing.
    pub errors: f64,
    /// The server asks to slow down, and has done nothing.
    pub slow_down: f64,
    /// The server executes the request, and the answer is lost.
    pub lost_answers: f64,
    /// The response body is truncated, with or without an error.
    pub cut_bodies: f64,
    /// One byte of the response body is corrupted in transit.
    pub wrong_bytes: f64,
    /// How long the server takes before it executes a request.
    pub latency: Duration,
    /// The server is unavailable.
    pub outage: bool,
    /// The server never answers.
    pub hangs: bool,
    /// The server rejects writes for lack of space.
    pub full: bool,
    /// The server answers 429 to a PUT within a second of the last one to the same key.
    pub one_write_a_second: bool,
}

#[derive(Debug)]
pub(crate) struct Injector {
    pub(crate) faults: Faults,
    chance: StdRng,
    last_writes: HashMap<Path, Instant>,
}

impl Injector {
    pub(crate) fn new(seed: u64) -> Self {
        let chance = StdRng::seed_from_u64(seed);
        Self { faults: Faults::default(), chance, last_writes: HashMap::new() }
    }

    /// How long the server takes, and the status and code with which it then refuses the request.
    pub(crate) fn receive(&mut self, op: Op) -> (Duration, Option<(u16, &'static str)>) {
        let faults = self.faults;
        let outage = faults.outage.then_some((503, "ServiceUnavailable"));
        let refusal = match op {
            Op::Delete => return (Duration::ZERO, None),
            Op::List => return (Duration::ZERO, outage),
            _ if faults.outage => outage,
            _ if faults.full && op.writes() => Some((507, "XMinioStorageFull")),
            _ if self.chance.random_bool(faults.slow_down) => Some((503, "SlowDown")),
            _ if self.chance.random_bool(faults.errors) => Some((500, "InternalError")),
            _ => None,
        };
        (faults.latency, refusal)
    }

    pub(crate) fn is_too_soon(&mut self, request: &Request) -> bool {
        if request.op != Op::Put || !self.faults.one_write_a_second {
            return false;
        }
        let last = self.last_writes.get(&request.key);
        if last.is_some_and(|last| last.elapsed() < Duration::from_secs(1)) {
            return true;
        }
        self.last_writes.insert(request.key.clone(), Instant::now());
        false
    }

    /// May replace the answer with an error.
    pub(crate) fn answer<T>(&mut self, answer: Result<T>) -> Result<T> {
        let is_lost = self.chance.random_bool(self.faults.lost_answers);
        if is_lost { Err(broken("the answer is lost")) } else { answer }
    }

    /// Splits a response body, and may truncate or corrupt it.
    pub(crate) fn spoil(&mut self, body: Bytes) -> Vec<Result<Bytes>> {
        let Self { faults, chance, .. } = self;
        if body.is_empty() {
            return vec![Ok(body)];
        }
        let at = chance.random_range(0..body.len());
        if chance.random_bool(faults.cut_bodies) {
            let mut pieces = vec![Ok(body.slice(..at))];
            if chance.random_bool(0.5) {
                pieces.push(Err(broken("the body is interrupted")));
            }
            return pieces;
        }
        if chance.random_bool(faults.wrong_bytes) {
            let mut wrong = body.to_vec();
            wrong[at] ^= 1 << chance.random_range(0..8);
            return vec![Ok(wrong.into())];
        }
        vec![Ok(body.slice(..at)), Ok(body.slice(at..))]
    }
}

fn broken(what: &str) -> Error {
    Error::Generic { store: "test bucket", source: what.into() }
}
