//! Gives all nodes of a cache the same [`FingerprintKey`], from the setting `fingerprint-key`. Its
//! text is a stored format: the secret, with nothing around it.
//!
//! Nodes that start together may each write one, and the last write wins. So a node reads the
//! setting again, often at first. Each fingerprint names its key, so a wrong key only costs a
//! comparison.

use std::time::Duration;

use bbb_build_events::FingerprintKey;
use bbb_distrust::StoredSetting;
use bbb_lifecycle::TaskGroup;
use tokio::time::sleep;

pub(super) const SETTING: &str = "fingerprint-key";
const FIRST_PAUSE: Duration = Duration::from_secs(1);
const MAX_PAUSE: Duration = Duration::from_hours(1);

/// A store that is full or down does not keep the node from starting.
pub(super) async fn start(setting: StoredSetting, tasks: &TaskGroup) -> FingerprintKey {
    let key = FingerprintKey::default();
    let mut secret = bbb_deploy::init::new_secret();
    synchronize(&setting, &mut secret, &key).await;
    let shared = key.clone();
    let stop = tasks.stop();
    tasks.spawn("fingerprint key", async move {
        let follow = async {
            let mut pause = FIRST_PAUSE;
            loop {
                sleep(pause).await;
                synchronize(&setting, &mut secret, &shared).await;
                pause = MAX_PAUSE.min(pause * 2);
            }
        };
        stop.until_requested(follow).await;
    });
    key
}

/// Adopts the stored secret, or else stores `secret`.
async fn synchronize(setting: &StoredSetting, secret: &mut String, key: &FingerprintKey) {
    let outcome = match setting.read().await {
        Ok(Some(stored)) if !stored.is_empty() => {
            *secret = stored;
            Ok(())
        }
        Ok(_) => setting.write(secret.clone()).await,
        Err(error) => Err(error),
    };
    key.set(secret);
    if let Err(error) = outcome {
        let error = format!("{error:#}");
        tracing::info!(error, "Failed to share the key of redacted values; trying again later");
    }
}
