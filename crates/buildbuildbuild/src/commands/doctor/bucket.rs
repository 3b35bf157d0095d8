//! The checks of `doctor` for the bucket: its permissions, lifecycle rules, versioning, latency,
//! throughput and clock.

use std::time::Duration;

use bbb_bucket::{
    BucketSettings, RetentionFinding, RetentionKind,
    inspection::{Inspection, inspect},
};
use bbb_distrust::EXEC_ROOT_SETTING;
use bbb_flags::{BucketFlags, Settings};
use bbb_html::format::duration;
use bbb_platform::decimal::format_bytes;
use bbb_sync::with_causes;

use super::{
    exec_root::ExecRootState,
    finding::{Check, Findings},
};
use crate::node::bucket_folder;

const MAX_LATENCY: Duration = Duration::from_millis(100);
const MIN_BYTES_PER_S: f64 = 10e6;
/// Gossip refuses packets some minutes beyond this, and S3 refuses requests at 15 minutes.
const MAX_CLOCK_OFFSET_S: f64 = 30.0;

/// Checks the bucket, and returns what the later check of the exec root needs to know about it.
/// Returns `None` if the bucket cannot be read or denies a permission.
pub(super) async fn check(
    findings: &mut Findings,
    flags: &BucketFlags,
    node: &Settings,
) -> Option<ExecRootState> {
    let mut check = findings.for_check("bucket");
    if let Err(error) = bucket_folder::check(node) {
        check.error(format!("{error:#}"), "The node does not start.", "Correct what is named.");
        return None;
    }
    let cloud = flags.location.cloud();
    let settings = BucketSettings { initial_setting: Some(EXEC_ROOT_SETTING), ..flags.settings() };
    let found = match inspect(&settings).await {
        Ok(found) => found,
        Err(error) => {
            let fix = match cloud {
                Some(_) => {
                    "Correct what is named; docs/reference/google-and-azure.md lists the variables."
                }
                None => {
                    "Correct what is named; docs/reference/bucket.md has settings for each kind of server."
                }
            };
            check.error(with_causes(&error), "The node does not start.", fix);
            return None;
        }
    };
    let fix = match cloud {
        Some(cloud) => format!("Check the credentials, and grant the role '{}'.", cloud.role()),
        None if flags.location.is_folder() => "Let this user write the folder.".to_owned(),
        None => "Check the credentials and --region, and grant this permission.".to_owned(),
    };
    for &(permission, ref answer) in &found.refusals {
        let permission = cloud.map_or(permission, |cloud| cloud.permission(permission));
        check.error(
            format!("{} denies {permission}: {answer}", flags.location),
            "The node does not start, or fails to store or to expire blobs.",
            &fix,
        );
    }
    if found.refusals.is_empty() {
        let state = if found.is_new { "is new" } else { "holds a cache" };
        check.ok(format!("{} {state}, and allows all requests that a node makes", flags.location));
    }
    if flags.expire_after.is_none() && flags.size_bytes.is_none() {
        let consequence = "The bucket grows, and costs more, for ever.";
        check.warning("nothing expires", consequence, "Set --expire_after=30d on all nodes.");
    }
    if let Some(retention) = &found.retention {
        report_retention(&mut check, retention);
    }
    report_latency_and_throughput(check, &found, flags);
    if let Some(ahead_s) = found.clock_ahead_s {
        report_clock(findings.for_check("clock"), ahead_s, "the bucket");
    }
    let cache = ExecRootState { is_new: found.is_new, lacks_setting: found.lacks_initial_setting };
    found.refusals.is_empty().then_some(cache)
}

fn report_retention(check: &mut Check<'_>, found: &[RetentionFinding]) {
    if found.is_empty() {
        check.ok("no lifecycle rule and no versioning works against the cache");
    }
    for RetentionFinding { kind, what, consequence, remedy } in found {
        match kind {
            RetentionKind::LifecycleRule => check.error(what, consequence, remedy),
            RetentionKind::Versioning | RetentionKind::Unknown => {
                check.warning(what, consequence, remedy);
            }
        }
    }
}

fn report_latency_and_throughput(mut check: Check<'_>, found: &Inspection, flags: &BucketFlags) {
    let Some((latency, (up, down))) = found.latency.zip(found.throughput) else { return };
    let speed = format!(
        "a request takes {}; one upload runs at {}/s, one download at {}/s",
        duration(latency),
        format_bytes(up as u64),
        format_bytes(down as u64)
    );
    if latency <= MAX_LATENCY && up.min(down) >= MIN_BYTES_PER_S {
        check.ok(speed);
    } else if flags.write_back {
        let consequence =
            "The node's start waits for the bucket, as does each read that no node's disk serves.";
        check.warning(speed, consequence, "Use a bucket in this machine's region.");
    } else {
        let fix = "Use a bucket in this machine's region, or --write_back.";
        check.warning(speed, "Every upload and every action waits for the bucket.", fix);
    }
}

/// Reports by how many seconds this machine's clock is ahead of that of `other`.
pub(super) fn report_clock(mut check: Check<'_>, ahead_s: f64, other: &str) {
    if ahead_s.abs() <= MAX_CLOCK_OFFSET_S {
        return check.ok(format!("agrees with {other}"));
    }
    let side = if ahead_s > 0.0 { "ahead of" } else { "behind" };
    check.warning(
        format!(
            "this machine is {} {side} {other}",
            duration(Duration::from_secs_f64(ahead_s.abs()))
        ),
        "From a few minutes on, nodes and S3 servers refuse each other's requests.",
        "Synchronize the clocks: timedatectl set-ntp true.",
    );
}
