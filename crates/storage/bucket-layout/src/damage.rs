//! Distinguishes a damaged object in the bucket from corruption in transit, so that a network fault
//! never gets a good object removed. Only the same wrong bytes in two reads in a row count as
//! damage.

use bbb_bucket_client::retry::Failure;
use bytes::Bytes;

/// What is wrong with an object.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct Damage(pub String);

impl Damage {
    /// `what` is a predicate whose subject is the object, such as "is too short".
    pub fn new(what: impl Into<String>) -> Self {
        Self(what.into())
    }

    /// Appends the hash of the bad bytes, so that two reads compare equal only if they returned the
    /// same bytes.
    pub fn of_bytes(self, bytes: &[u8]) -> Self {
        let hash = blake3::hash(bytes).to_hex();
        Self(format!("{} (BLAKE3 {})", self.0, &hash[..16]))
    }
}

/// How often an object is read before a reader gives up on it.
const MAX_READS: u32 = 4;

/// The failed verifications of one read.
#[derive(Debug, Default)]
pub struct DamageHistory {
    last: Option<Damage>,
    reads: u32,
}

/// What to do after a failed verification.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DamageAction {
    /// Retry, because the bytes may have been corrupted in transit.
    ReadAgain,
    /// Every read was corrupt in a different way. This node or the network is faulty, and the
    /// object's state is unknown.
    GiveUp,
    /// Two consecutive reads had the same corruption, so the stored object is damaged.
    Quarantine,
}

impl DamageHistory {
    /// Records a failed verification and decides what to do.
    pub fn record(&mut self, damage: &Damage) -> DamageAction {
        self.reads += 1;
        let is_same = self.last.as_ref() == Some(damage);
        self.last = Some(damage.clone());
        if is_same {
            DamageAction::Quarantine
        } else if self.reads < MAX_READS {
            DamageAction::ReadAgain
        } else {
            DamageAction::GiveUp
        }
    }
}

/// The outcome of reading an object that may be damaged.
pub type Verified<T> = Result<T, Damage>;

/// Reads until `parse` accepts the bytes. The same wrong bytes twice in a row are damage, and not a
/// fault in transit.
pub async fn read_verified<T, F>(
    read: impl Fn() -> F,
    parse: impl Fn(&Bytes) -> Verified<T>,
) -> Result<Verified<T>, Failure>
where
    F: Future<Output = Result<Bytes, Failure>>,
{
    let mut history = DamageHistory::default();
    loop {
        let bytes = read().await?;
        let damage = match parse(&bytes) {
            Ok(parsed) => return Ok(Ok(parsed)),
            Err(damage) => damage.of_bytes(&bytes),
        };
        if is_damaged(&mut history, &damage)? {
            return Ok(Err(damage));
        }
    }
}

/// Notes a failed verification. Returns `false` if the bytes should be read again.
pub fn is_damaged(history: &mut DamageHistory, damage: &Damage) -> Result<bool, Failure> {
    match history.record(damage) {
        DamageAction::ReadAgain => Ok(false),
        DamageAction::Quarantine => Ok(true),
        DamageAction::GiveUp => Err(Failure::Broken(
            "bytes from the bucket were corrupted differently on each read; check the network and any proxy".into(),
        )),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quarantines_only_after_the_same_damage_twice() {
        let damage = |what: &str| Damage::new(what);
        let mut damage_history = DamageHistory::default();
        assert_eq!(damage_history.record(&damage("a")), DamageAction::ReadAgain);
        assert_eq!(damage_history.record(&damage("b")), DamageAction::ReadAgain);
        assert_eq!(damage_history.record(&damage("b")), DamageAction::Quarantine);
        let mut damage_history = DamageHistory::default();
        for what in ["a", "b", "a"] {
            assert_eq!(damage_history.record(&damage(what)), DamageAction::ReadAgain);
        }
        assert_eq!(damage_history.record(&damage("c")), DamageAction::GiveUp);
    }
}
