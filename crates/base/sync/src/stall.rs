//! Detects a device that hangs, and decides how long it must work before it is trusted again.

use std::time::Duration;

use tokio::time::{Instant, sleep};

use crate::Backoff;

/// A probe that has not returned after this time hangs. A device that is only busy answers sooner.
pub const HANGS_AFTER: Duration = Duration::from_secs(30);
const PROBE_EVERY: Duration = Duration::from_secs(5);
const PROBATION: Backoff = Backoff::new(Duration::from_secs(20), Duration::from_mins(10));
/// A fault counts as a relapse for this long after the previous one.
const RELAPSE_WITHIN: Duration = Duration::from_hours(1);

/// Runs `probe` every few seconds. Calls `report` with `true` when a probe hangs, and with `false`
/// when that probe returns. Never returns.
pub async fn watch_for_hangs<F: Future>(probe: impl Fn() -> F, report: impl Fn(bool)) {
    loop {
        sleep(PROBE_EVERY).await;
        let mut probing = std::pin::pin!(probe());
        // Counting seconds leaves out the time for which this process is suspended.
        let patience = async {
            for _ in 0..HANGS_AFTER.as_secs() {
                sleep(Duration::from_secs(1)).await;
            }
        };
        tokio::select! {
            biased;
            _ = &mut probing => continue,
            () = patience => report(true),
        }
        probing.await;
        report(false);
    }
}

/// The time for which a part must work after a fault. It doubles with each relapse, so that a part
/// with an intermittent fault stays out of service instead of flapping.
#[derive(Debug, Default)]
pub struct Probation {
    relapses: u32,
    last_fault: Option<Instant>,
}

impl Probation {
    /// Records a fault, and returns the length of the probation that follows it.
    pub fn after_fault(&mut self) -> Duration {
        let previous = self.last_fault.replace(Instant::now());
        let is_relapse = previous.is_some_and(|at| at.elapsed() < RELAPSE_WITHIN);
        self.relapses = if is_relapse { self.relapses + 1 } else { 0 };
        PROBATION.delay(self.relapses)
    }
}

#[cfg(test)]
mod tests {
    use std::cell::RefCell;

    use tokio::time::timeout;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn reports_a_hanging_probe_but_not_a_slow_one() {
        for (takes_s, expected) in [(29, vec![]), (80, vec![(35, true), (85, false)])] {
            let began = Instant::now();
            let reports = RefCell::new(Vec::new());
            let watching = watch_for_hangs(
                || sleep(Duration::from_secs(takes_s)),
                |hangs| reports.borrow_mut().push((began.elapsed().as_secs(), hangs)),
            );
            timeout(Duration::from_secs(100), watching).await.unwrap_err();
            assert_eq!(reports.into_inner(), expected);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn probation_grows_with_relapses_and_starts_afresh_after_a_quiet_hour() {
        let mut probation = Probation::default();
        let lengths = [(); 7].map(|()| probation.after_fault().as_secs());
        assert_eq!(lengths, [20, 40, 80, 160, 320, 600, 600]);
        sleep(RELAPSE_WITHIN).await;
        assert_eq!(probation.after_fault().as_secs(), 20);
    }
}
