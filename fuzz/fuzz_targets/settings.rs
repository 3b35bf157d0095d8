//! Text that people or their tools write: `--config`, `.bazelrc`, proxy variables, invitations,
//! the header `traceparent`, git's lists of files and its ignore rules, and the bundles of `run`.

#![no_main]

use bbb_client::{Invitation, any_git_listing};
use bbb_git::{IgnoreRules, Member};
use bbb_outbound::hostile::any_proxy_variable;
use bbb_telemetry::TraceParent;
use bbb_textfile::{assignments, bazelrc_lines, decode};
use libfuzzer_sys::fuzz_target;

fuzz_target!(|bytes: &[u8]| {
    any_git_listing(bytes);
    let (rules, path) = bytes.split_at(bytes.len() / 2);
    IgnoreRules::parse(rules).ignores(path, /* is_folder */ true);
    for (member, content) in Member::all_in(bytes).unwrap_or_default() {
        assert_eq!(bytes[content].len() as u64, member.size_bytes);
    }
    let text = decode(bytes);
    any_proxy_variable(&text);
    let lines: Vec<_> = text.lines().collect();
    for found in assignments(&text) {
        let line = lines[found.line - 1];
        assert!(line.contains(found.name) && line.contains(found.value.unwrap_or_default()));
        assert_eq!(found.value.is_some(), line.contains('='));
    }
    assert!(bazelrc_lines(&text).len() <= lines.len());
    if let Ok(invitation) = text.parse::<Invitation>() {
        assert_eq!(invitation.to_string().parse().ok(), Some(invitation));
    }
    assert!(TraceParent::parse(&text).is_none() || text.len() >= 55);
});
