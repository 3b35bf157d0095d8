//! Checks whether the bucket's own settings work against the cache: lifecycle rules that delete or
//! archive its objects, and versioning that keeps what it deletes.
//!
//! `settings_client` reads the two settings, and `rules` judges them. A server that hides a setting
//! gives a finding of its own, so that it is not mistaken for a safe one.

mod rules;

use std::{sync::Arc, time::Duration};

use bbb_bucket_client::{BucketSettings, Cloud, ObjectClients, settings_client::SettingReadError};
use bbb_bucket_layout::keys::ObjectKeys;
use bbb_sync::lock;
use tokio::time::sleep;

use crate::{Bucket, RetentionFinding, RetentionKind};

/// How often a node checks. Servers apply lifecycle rules about once a day.
const CHECK_EVERY: Duration = Duration::from_secs(3600);

/// How often a node checks while there is a hazard or the server does not answer, so that a remedy
/// shows soon.
const RECHECK_EVERY: Duration = Duration::from_secs(5 * 60);

/// The result of one check.
pub(crate) struct RetentionCheck {
    pub(crate) findings: Vec<RetentionFinding>,
    /// Whether the server answered both requests, if only with a refusal.
    is_answered: bool,
}

/// Reads and judges the settings, with two requests. Returns `None` for a folder, which has no such
/// settings.
pub(crate) async fn check(
    objects: &ObjectClients,
    settings: &BucketSettings,
) -> Option<RetentionCheck> {
    if let Some(cloud) = settings.location.cloud() {
        return Some(RetentionCheck { findings: vec![unchecked(cloud)], is_answered: true });
    }
    let client = objects.settings_client.as_ref()?;
    let (lifecycle, versioning) = tokio::join!(client.get("lifecycle"), client.get("versioning"));
    let is_answered = [&lifecycle, &versioning]
        .iter()
        .all(|read| !matches!(read, Err(SettingReadError::NoAnswer(_))));
    let keys = ObjectKeys::new(&settings.location.prefix());
    let [lifecycle, versioning] =
        [lifecycle, versioning].map(|read| read.map_err(|unread| unread.to_string()));
    let findings = rules::judge(lifecycle, versioning, &keys, settings);
    Some(RetentionCheck { findings, is_answered })
}

/// The finding for a cloud whose settings a node does not read.
fn unchecked(cloud: Cloud) -> RetentionFinding {
    RetentionFinding {
        kind: RetentionKind::Unknown,
        what: format!("lifecycle rules, versioning and soft delete are not checked in {cloud}"),
        consequence: "A rule may delete objects that are in use, and deleted objects may keep their cost.",
        remedy: "Check yourself that no rule deletes or archives objects, and that versioning and soft delete are off.",
    }
}

impl Bucket {
    /// The findings of the latest check of the bucket's lifecycle rules and versioning, hazards
    /// first. `None` until the first check has ended, and for a folder. Sends no request.
    pub fn retention_findings(&self) -> Option<Vec<RetentionFinding>> {
        lock(&self.retention).clone()
    }

    /// Checks at once and then regularly.
    pub(crate) async fn watch_retention(self: Arc<Self>) {
        while let Some(checked) = check(&self.store.objects, &self.settings).await {
            let has_hazard = checked.findings.iter().any(|found| found.kind.is_hazard());
            let is_healthy = checked.is_answered && !has_hazard;
            self.record_retention(checked);
            sleep(if is_healthy { CHECK_EVERY } else { RECHECK_EVERY }).await;
        }
    }

    fn record_retention(&self, checked: RetentionCheck) {
        let mut known = lock(&self.retention);
        // An outage changes no setting, so the last findings still hold.
        if !checked.is_answered && known.is_some() {
            return;
        }
        for RetentionFinding { kind, what, consequence, remedy } in &checked.findings {
            if known.iter().flatten().any(|known| known.kind == *kind) {
                continue;
            }
            if kind.is_hazard() {
                tracing::warn!(
                    id = "harmful_bucket_setting",
                    what,
                    consequence,
                    remedy,
                    "A setting of the bucket works against the cache"
                );
            } else {
                tracing::info!(what, remedy, "Cannot check a setting of the bucket");
            }
        }
        *known = Some(checked.findings);
    }
}
