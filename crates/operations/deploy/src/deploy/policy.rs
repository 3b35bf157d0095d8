//! Shows what a change of the policy does: its lines, and the tokens whose permissions change.

use std::collections::BTreeSet;

use bbb_access::{PolicyFile, TokenChange};
use bbb_client::ServerArgs;
use similar::{Algorithm, ChangeTag, capture_diff_slices};

use super::{UNCHANGED, folder::Folder, installed::Installed};

/// The name of the policy's copy.
const POLICY: &str = "policy";

/// The lines for the plan. Without `may_switch`, it refuses a policy in which a token loses its
/// rule, unless that policy has reached one of the `nodes` already.
pub(super) async fn review(
    folder: &Folder,
    nodes: &[&Installed],
    may_switch: bool,
) -> anyhow::Result<Vec<String>> {
    let Some(new) = folder.files.get(POLICY) else { return Ok(Vec::new()) };
    let installed = Vec::from_iter(nodes.iter().filter_map(|node| node.files.get(POLICY)));
    let Some(old) = installed.iter().find(|old| **old != new) else { return Ok(Vec::new()) };
    let mut lines = vec!["The policy changes:".to_owned()];
    lines.extend(changed_lines(&bbb_textfile::decode(old), &bbb_textfile::decode(new)));
    // The checks of the machines name the mistakes of a policy that is not valid.
    let (Ok(old), Ok(parsed)) = (PolicyFile::parse(old), PolicyFile::parse(new)) else {
        return Ok(lines);
    };
    let names = match token_names(folder).await {
        Ok(names) => names,
        Err(error) => {
            lines.push(format!("What that does to the existing tokens is not known: {error:#}"));
            return Ok(lines);
        }
    };
    let changes = Vec::from_iter(names.iter().filter_map(|it| TokenChange::of(it, &old, &parsed)));
    lines.extend(changes.iter().map(TokenChange::to_string));
    anyhow::ensure!(
        may_switch || installed.contains(&new) || !changes.iter().any(|it| it.loses_rule),
        "a token would lose its rule, so {UNCHANGED}. Correct the policy, revoke the token, or run \
         deploy --switch\n{}",
        lines.join("\n")
    );
    Ok(lines)
}

async fn token_names(folder: &Folder) -> anyhow::Result<BTreeSet<String>> {
    ServerArgs::of_admin_file(&folder.dir)?.token_names().await
}

/// The lines that go and come, each with its number.
fn changed_lines(old: &str, new: &str) -> Vec<String> {
    let [old, new] = [old, new].map(|text| Vec::from_iter(text.lines()));
    let diff = capture_diff_slices(Algorithm::Myers, &old, &new);
    let changes = diff.iter().flat_map(|part| part.iter_changes(&old, &new));
    let changes = changes.filter(|change| change.tag() != ChangeTag::Equal);
    let lines = changes.map(|change| {
        let number = 1 + change.new_index().or(change.old_index()).unwrap_or(0);
        let text = change.value();
        let text =
            if text.contains("client_secret") { "(a line with client_secret)" } else { text };
        format!("  {number:>4} {} {text}", change.tag()).trim_end().to_owned()
    });
    lines.collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_changed_lines_have_no_secret_and_ignore_line_endings() {
        let old = "[[rule]]\ntoken = 'ci/*'\nclient_secret = 'old'\n";
        let new = "[[rule]]\r\ntoken = 'cl/*'\r\n";
        let expected = [
            "     2 - token = 'ci/*'",
            "     3 - (a line with client_secret)",
            "     2 + token = 'cl/*'",
        ];
        assert_eq!(changed_lines(old, new), expected);
    }
}
