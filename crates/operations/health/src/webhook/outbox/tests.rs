use super::*;
use crate::kinds::{BUCKET_FAILING, FindingKind, MACHINE_MISSING, NO_LIMITS};

fn finding(kind: &'static FindingKind, nodes: &[&str]) -> Vec<Finding> {
    let nodes = nodes.iter().map(|name| (*name).to_owned()).collect();
    vec![Finding { kind, nodes, cause: Some("a\ncause".to_owned()), remedy: "Mend it.".to_owned() }]
}

/// A poster whose webhook accepts all.
struct Poster {
    outbox: Outbox,
    seconds: u64,
}

impl Poster {
    fn new(posts: Posts) -> Self {
        Self { outbox: Outbox::new(posts, Waiting::new(), Instant::now(), 0), seconds: 0 }
    }

    /// The messages of the next `minutes`, in which the cluster has these findings.
    fn pass(&mut self, minutes: u64, findings: &[Finding]) -> Vec<String> {
        let mut texts = Vec::new();
        for _ in 0..minutes * 6 {
            self.seconds += 10;
            let now = self.outbox.started + Duration::from_secs(self.seconds);
            self.outbox.observe(now, findings);
            if let Some(message) = self.outbox.due(now) {
                texts.push(message.text.clone());
                self.outbox.record(message, self.seconds * 1000);
            }
        }
        texts
    }
}

#[test]
fn a_finding_is_posted_when_it_begins_and_when_it_ends() {
    let mut poster = Poster::new(Posts::new());
    let begun = "CRITICAL (bucket_failing): The bucket fails for a\nA cause.\nFix: Mend it.";
    assert_eq!(poster.pass(2, &finding(&BUCKET_FAILING, &["a"])), [begun]);
    assert!(poster.pass(600, &finding(&BUCKET_FAILING, &["a", "b"])).is_empty());
    assert_eq!(
        poster.pass(600, &[]),
        ["NO LONGER REPORTED (bucket_failing): The bucket fails for a"]
    );
}

#[test]
fn a_reboot_neither_begins_nor_ends_a_finding() {
    let mut poster = Poster::new(Posts::new());
    let lasting = finding(&NO_LIMITS, &["a"]);
    assert_eq!(poster.pass(6, &lasting).len(), 1);
    for _ in 0..3 {
        assert!(poster.pass(4, &finding(&MACHINE_MISSING, &["a"])).is_empty());
        assert!(poster.pass(6, &lasting).is_empty());
    }
}

#[test]
fn a_flapping_finding_makes_at_most_three_messages_until_it_has_ended() {
    for (on, off, expected) in [(1, 1, 1), (6, 4, 1), (6, 6, 3), (10, 50, 3)] {
        let mut poster = Poster::new(Posts::new());
        let mut texts = Vec::new();
        for _ in 0..30 {
            texts.extend(poster.pass(on, &finding(&NO_LIMITS, &["a"])));
            texts.extend(poster.pass(off, &[]));
        }
        assert_eq!(texts.len(), expected, "{on} and {off} minutes: {texts:?}");
        assert_eq!(poster.pass(61, &[]).len(), 1);
    }
}

#[test]
fn machines_that_fail_together_make_one_message_and_a_later_one_another() {
    let mut poster = Poster::new(Posts::new());
    let mut first_lines = |minutes, nodes: &[&str]| {
        let texts = poster.pass(minutes, &finding(&MACHINE_MISSING, nodes));
        Vec::from_iter(texts.iter().map(|text| text.lines().next().unwrap().to_owned()))
    };
    assert!(first_lines(1, &["a"]).is_empty());
    assert_eq!(
        first_lines(60, &["a", "b"]),
        ["WARNING (machine_missing): The cluster has lost a, b"]
    );
    assert_eq!(
        first_lines(60, &["a", "b", "c"]),
        ["WARNING (machine_missing): The cluster has lost c"]
    );
    assert_eq!(
        first_lines(60, &["a", "c"]),
        ["NO LONGER REPORTED (machine_missing): The cluster has lost b"]
    );
}

#[test]
fn the_next_poster_continues_whatever_its_clock_says() {
    let mut first = Poster { seconds: 9000, ..Poster::new(Posts::new()) };
    let lasting = finding(&NO_LIMITS, &["a"]);
    assert_eq!(first.pass(6, &lasting).len(), 1);
    let mut next = Poster::new(Posts::new());
    next.outbox.merge(first.outbox.posts());
    assert!(next.pass(6, &lasting).is_empty());
    assert_eq!(next.pass(6, &[]).len(), 1);
    next.outbox.merge(first.outbox.posts());
    assert!(next.pass(6, &[]).is_empty());
}

#[test]
fn the_released_sample_has_one_finding_to_end() {
    let sample = include_str!("../../../../../../tests/released/webhook-posts-1.json");
    let mut poster = Poster::new(serde_json::from_str(sample).unwrap());
    assert_eq!(
        poster.pass(6, &[]),
        ["NO LONGER REPORTED (machine_missing): The cluster has lost n2"]
    );
}

#[test]
fn a_restart_does_not_begin_the_wait_again_unless_it_was_long() {
    let lasting = finding(&NO_LIMITS, &["a"]);
    let mut before = Poster::new(Posts::new());
    assert!(before.pass(4, &lasting).is_empty());
    for (restarted_minute, messages) in [(5, 1), (60, 0)] {
        let waiting = before.outbox.waiting(0);
        let outbox = Outbox::new(Posts::new(), waiting, Instant::now(), restarted_minute * 60_000);
        assert_eq!(Poster { outbox, seconds: 0 }.pass(1, &lasting).len(), messages);
    }
}

#[test]
fn the_end_of_many_findings_is_one_short_message() {
    let names = Vec::from_iter((0..32).map(|number| format!("{number}{}", "x".repeat(700))));
    let mut poster = Poster::new(Posts::new());
    let lost = finding(&MACHINE_MISSING, &Vec::from_iter(names.iter().map(String::as_str)));
    let texts = [poster.pass(6, &lost), poster.pass(6, &[])].concat();
    assert!(texts.len() == 2 && texts[1].ends_with("\nAnd 29 more."), "{texts:?}");
    assert!(texts.iter().all(|text| text.chars().count() < 1900));
}

#[test]
fn a_refused_message_makes_way_for_the_next() {
    let mut outbox = Outbox::new(Posts::new(), Waiting::new(), Instant::now(), 0);
    let both = [finding(&BUCKET_FAILING, &["a"]), finding(&NO_LIMITS, &["a"])].concat();
    let mut now = outbox.started;
    for _ in 0..6 {
        now += Duration::from_mins(1);
        outbox.observe(now, &both);
    }
    let refused = outbox.due(now).unwrap();
    assert!(refused.text.contains("bucket_failing"));
    outbox.set_aside(refused, now, 0);
    assert!(outbox.due(now).unwrap().text.contains("no_limits"));
}

#[test]
fn the_released_sample_of_a_wait_goes_on() {
    let sample = include_str!("../../../../../../tests/released/webhook-waiting-1.json");
    let waiting = serde_json::from_str(sample).unwrap();
    let outbox = Outbox::new(Posts::new(), waiting, Instant::now(), 1_799_161_500_000);
    assert_eq!(Poster { outbox, seconds: 0 }.pass(1, &finding(&NO_LIMITS, &["a"])).len(), 1);
}
