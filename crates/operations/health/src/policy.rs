//! The health check of `--policy`. It reports a changed file that failed to load, a restrictive
//! rule that an earlier rule shadows, and members whose policy files differ.

use std::time::Duration;

use tokio::time::{Instant, sleep};

use super::{NodeHealth, kinds};

const CHECK_EVERY: Duration = Duration::from_secs(1);
/// A change that reaches all nodes within this time is no finding.
const ROLLOUT_GRACE: Duration = Duration::from_secs(8);
/// How many different policies the cause names.
const MAX_NAMED: usize = 4;

/// The fingerprint that a node without `--policy` advertises.
const NO_POLICY: u64 = 0;

/// Reports until the future is dropped.
pub(super) async fn watch(health: NodeHealth) {
    let mut agreed_at = Instant::now();
    let mut checked_version = None;
    loop {
        sleep(CHECK_EVERY).await;
        let refusal = health.identities.policy_refusal();
        health
            .report(&kinds::POLICY_REFUSED, refusal.map(|why| format!("this node reports: {why}")));
        let version = Some(health.identities.policy_version());
        if std::mem::replace(&mut checked_version, version) != version {
            health.report(&kinds::RULE_SHADOWED, health.identities.shadowed_restriction());
        }
        let Some(view) = health.view() else { continue };
        let staying = view.members().iter().filter(|member| !member.properties.is_leaving);
        let cause =
            describe_differences(staying.map(|it| (&*it.id.name, it.properties.load.policy)));
        if cause.is_none() {
            agreed_at = Instant::now();
        }
        health
            .report(&kinds::POLICIES_DIFFER, cause.filter(|_| agreed_at.elapsed() > ROLLOUT_GRACE));
    }
}

/// Describes the groups of members with the same fingerprint, the largest first. Returns `None` if
/// all agree. A member that has not advertised a fingerprint yet is left out.
fn describe_differences<'a>(
    members: impl Iterator<Item = (&'a str, Option<u64>)>,
) -> Option<String> {
    let mut groups = Vec::<(u64, Vec<&str>)>::new();
    for (name, policy) in members.filter_map(|(name, policy)| Some((name, policy?))) {
        match groups.iter_mut().find(|(fingerprint, _)| *fingerprint == policy) {
            Some((_, names)) => names.push(name),
            None => groups.push((policy, vec![name])),
        }
    }
    if groups.len() < 2 {
        return None;
    }
    groups.sort_by_key(|(policy, names)| (*policy == NO_POLICY, std::cmp::Reverse(names.len())));
    let parts = groups.iter().take(MAX_NAMED).enumerate().map(|(index, (policy, names))| {
        let what = match (*policy, index) {
            (NO_POLICY, _) => "no --policy",
            (_, 0) => "one policy",
            _ => "another",
        };
        match names.as_slice() {
            [one, other] => format!("{what} on {one} and {other}"),
            [first, _, _, ..] => format!("{what} on {first} and {} more", names.len() - 1),
            _ => format!("{what} on {}", names.concat()),
        }
    });
    Some(format!("there is {}", parts.collect::<Vec<_>>().join("; ")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn members_are_grouped_by_policy_and_those_without_a_fingerprint_are_left_out() {
        let mut members = vec![("old", None), ("b", Some(7)), ("c", Some(7))];
        assert_eq!(describe_differences(members.iter().copied()), None);
        members.splice(0..0, [("bare", Some(NO_POLICY)), ("a", Some(5))]);
        let cause = "there is one policy on b and c; another on a; no --policy on bare";
        assert_eq!(describe_differences(members.into_iter()).unwrap(), cause);
    }
}
