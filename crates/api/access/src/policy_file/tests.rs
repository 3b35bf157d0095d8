//! Tests of what the rules grant, and of which files are refused.

use proptest::prelude::*;
use serde_json::{Value, json};

use super::*;

const POLICY: &str = r#"
[issuer.github]
preset = "github"
audience = "builds"

[issuer.gitlab]
preset = "gitlab"
audience = "builds"

[issuer.people]
url = "https://login.example.com"
audience = "builds"
name = "{email}"

[[rule]]
issuer = "github"
repository_id = 7
trusted_branches = ["main", "release/*"]
rights = ["upload"]
share = true

[[rule]]
issuer = "gitlab"
repository_id = "7"
trusted_branches = "main"
rights = "upload"

[[rule]]
issuer = "people"
claims = { groups = "eng", email = "*@example.com" }
rights = ["execute"]
scope = "dev/{team}/{identity}"

[[rule]]
token = "a/*"
instances = "a/secret"
rights = []

[[rule]]
token = "a/*"
instances = ["a/*", ""]
rights = ["Upload", " pages "]

[[rule]]
anyone = true
rights = ["read"]
"#;

fn identify(subject: Subject<'_>) -> Result<Identity, Error> {
    PolicyFile::parse(POLICY.as_bytes()).unwrap().identify(subject)
}

/// The rights, the scope and whether it shares, for `claims` with some replaced.
fn granted(issuer: &str, claims: &Value, changes: &[(&str, &str)]) -> (Rights, String, bool) {
    let mut claims = claims.as_object().unwrap().clone();
    claims.extend(changes.iter().map(|(name, value)| (name.to_string(), json!(value))));
    let identity = identify(Subject::Claims(issuer, &claims)).unwrap();
    let grant = identity.grant("").unwrap();
    let scope = grant.scope.as_ref();
    (grant.rights, scope.map_or("", |it| &it.name).to_owned(), scope.is_some_and(|it| it.shares))
}

const UPLOAD: Rights = Rights::UPLOAD.with(Rights::READ);

#[test]
fn only_a_push_to_a_trusted_branch_of_the_repository_is_unscoped_on_github() {
    let push = json!({
        "repository_id": "7", "repository": "acme/app", "actor": "ann", "run_id": "99",
        "event_name": "push", "ref": "refs/heads/main",
    });
    for (changes, rights, scope, shares) in [
        (&[][..], UPLOAD, "", false),
        (&[("ref_protected", "false")], UPLOAD, "", false),
        (&[("ref", "refs/heads/release/1"), ("ref_protected", "true")], UPLOAD, "", false),
        (
            &[("ref", "refs/heads/release/1"), ("ref_protected", "false")],
            UPLOAD,
            "github/7/push/refs/heads/release/1",
            true,
        ),
        (&[("ref", "refs/heads/release/1")], UPLOAD, "github/7/push/refs/heads/release/1", true),
        (&[("ref", "refs/tags/main")], UPLOAD, "github/7/push/refs/tags/main", true),
        (&[("ref", "refs/heads/main2")], UPLOAD, "github/7/push/refs/heads/main2", true),
        (
            &[("event_name", "pull_request"), ("ref", "refs/pull/3/merge")],
            UPLOAD,
            "github/7/pull_request/refs/pull/3/merge",
            true,
        ),
        (
            &[("event_name", "pull_request_target")],
            UPLOAD,
            "github/7/pull_request_target/99",
            false,
        ),
        (&[("event_name", "workflow_dispatch")], UPLOAD, "github/7/workflow_dispatch/99", false),
        (&[("event_name", "")], Rights::NONE, "", false),
        (&[("repository_id", "8")], Rights::READ, "", false),
    ] {
        assert_eq!(
            granted("github", &push, changes),
            (rights, scope.into(), shares),
            "{changes:?}"
        );
    }
}

#[test]
fn gitlab_also_needs_a_protected_branch() {
    let push = json!({
        "project_id": "7", "project_path": "acme/app", "user_login": "ann", "pipeline_id": "99",
        "pipeline_source": "push", "ref": "main", "ref_type": "branch", "ref_protected": "true",
    });
    for (changes, scope) in [
        (&[][..], ""),
        (&[("ref_protected", "false")], "gitlab/7/push/refs/heads/main"),
        (&[("ref_type", "tag")], "gitlab/7/push/refs/tags/main"),
        (
            &[("pipeline_source", "merge_request_event")],
            "gitlab/7/merge_request_event/refs/heads/main",
        ),
        (&[("pipeline_source", "trigger")], "gitlab/7/trigger/99"),
    ] {
        assert_eq!(granted("gitlab", &push, changes), (UPLOAD, scope.into(), false), "{changes:?}");
    }
}

#[test]
fn a_child_pipeline_shares_and_counts_as_a_push_only_if_the_rule_says_so() {
    for (key, protected, scope, reason) in [
        ("", "true", "gitlab/7/parent_pipeline/99", "the rule lacks trust_child_pipelines"),
        ("trust_child_pipelines = true", "true", "", ""),
        (
            "trust_child_pipelines = true",
            "false",
            "gitlab/7/parent_pipeline/refs/heads/main",
            "the branch main is not protected",
        ),
    ] {
        let text = POLICY.replace("= \"main\"\n", &format!("= 'main'\nshare = true\n{key}\n"));
        let child = json!({
            "project_id": "7", "project_path": "acme/app", "user_login": "ann", "pipeline_id": "99",
            "pipeline_source": "parent_pipeline", "ref": "main", "ref_type": "branch", "ref_protected": protected,
        });
        let subject = Subject::Claims("gitlab", child.as_object().unwrap());
        let identity = PolicyFile::parse(text.as_bytes()).unwrap().identify(subject).unwrap();
        let found = identity.grant("").unwrap().scope.as_ref();
        assert_eq!(found.map_or(("", true), |it| (&it.name, it.shares)), (scope, true));
        assert!(identity.to_string().contains(reason), "{identity}");

        let mut triggered = child.as_object().unwrap().clone();
        triggered["pipeline_source"] = "trigger".into();
        let policy = PolicyFile::parse(text.as_bytes()).unwrap();
        let identity = policy.identify(Subject::Claims("gitlab", &triggered)).unwrap();
        assert!(identity.scope_with(Rights::UPLOAD).is_some_and(|it| !it.shares), "{identity}");
    }
}

#[test]
fn claims_choose_the_rule_and_fill_in_the_scope() {
    let ann = json!({ "email": "ann@example.com", "groups": ["all", "eng"], "team": "web" });
    let execute = Rights::EXECUTE.with(Rights::READ);
    assert_eq!(
        granted("people", &ann, &[]),
        (execute, "dev/web/people:ann@example.com".into(), false)
    );
    assert_eq!(granted("people", &ann, &[("groups", "sales")]).0, Rights::READ);
    assert_eq!(granted("people", &ann, &[("email", "ann@example.com.evil")]).0, Rights::READ);
    // Without its scope, the rule grants nothing, and no later one takes its place.
    assert_eq!(granted("people", &ann, &[("team", "")]).0, Rights::NONE);
    let unverified = json!({ "email": "ann@example.com", "email_verified": false });
    assert!(identify(Subject::Claims("people", unverified.as_object().unwrap())).is_err());
}

#[test]
fn a_rule_ignores_the_same_claims_from_another_issuer() {
    let push = json!({
        "repository_id": "7", "repository": "acme/app", "actor": "ann", "email": "ann@example.com",
        "event_name": "push", "ref": "refs/heads/main",
    });
    assert_eq!(["github", "people"].map(|it| granted(it, &push, &[]).0), [UPLOAD, Rights::READ]);
}

#[test]
fn the_first_rule_that_covers_an_instance_decides() {
    let identity = identify(Subject::Token("a/ci")).unwrap();
    let rights = ["a/x", "", "a/secret", "b"].map(|name| identity.grant(name).unwrap().rights);
    let own = UPLOAD.with(Rights::PAGES);
    assert_eq!(rights, [own, own, Rights::NONE, Rights::READ]);
    assert_eq!((identity.rights_anywhere(), identity.rights_everywhere()), (own, Rights::NONE));
    let pages = identity.instances_with(Rights::PAGES);
    assert_eq!(["a/x", "a/secret", "b"].map(|name| pages.contains(name)), [true, false, false]);
    let text = identity.to_string();
    assert!(text.contains("In all other instances, by the rule at line 44: read.\n"), "{text}");
    assert!(
        !identify(Subject::Tokenless(&Tokenless::new(Proof::Nothing, Some("a/ci"))))
            .unwrap()
            .has_own_rule()
    );
}

#[test]
fn whoami_explains_the_quota_and_the_scope() {
    let policy = "rule = [{ token = 'a', instances = 'x', rights = 'read' },
        { token = 'a', rights = 'execute', scope = 's', max_slots = 2 }]";
    let identity =
        PolicyFile::parse(policy.as_bytes()).unwrap().identify(Subject::Token("a")).unwrap();
    let expected = r#"You are token:a.
In the instances ["x"], by the rule at line 1: read.
In all other instances, by the rule at line 2: read, execute.
  At most 2 of your actions run at once.
  Your results stay in the scope s.
"#;
    assert_eq!(identity.to_string(), expected);
    assert_eq!(identity.scope_with(Rights::EXECUTE).unwrap().lifetime, Duration::from_hours(336));
}

#[test]
fn a_name_has_at_most_512_bytes_and_no_control_characters() {
    let longest = "a".repeat(512 - "certificate:".len());
    let names = [&*longest, &format!("{longest}a"), "\tremoved"];
    assert_eq!(
        names
            .map(|it| identify(Subject::Tokenless(&Tokenless::new(Proof::Nothing, Some(it))))
                .is_ok()),
        [true, false, false]
    );
}

#[test]
fn a_file_from_notepad_means_the_same() {
    let text = format!("\u{feff}{}", POLICY.replace('\n', "\r\n"));
    let utf16: Vec<u8> = text.encode_utf16().flat_map(u16::to_le_bytes).collect();
    for bytes in [text.as_bytes(), &utf16] {
        let subject = Subject::Token("a/ci");
        assert_eq!(PolicyFile::parse(bytes).unwrap().identify(subject), identify(subject));
    }
}

#[test]
fn only_the_first_matching_rule_makes_a_worker_and_it_names_what_that_gets() {
    let policy = "
        [[rule]]
        token = 'worker/revoked'
        instances = 'a'
        rights = []
        [[rule]]
        token = 'worker/*'
        rights = 'work'
        instances = ['a*']
        scopes = ['', 'pr/*']
        pools = ['macs', 'Default']";
    let policy = PolicyFile::parse(policy.as_bytes()).unwrap();
    assert!(policy.identify(Subject::Token("worker/revoked")).unwrap().work_rule().is_none());
    let worker = policy.identify(Subject::Token("worker/one")).unwrap();
    let rule = worker.work_rule().unwrap();
    let actions = [("a", ""), ("ab", "pr/1"), ("a", "dev"), ("b", "")];
    assert_eq!(actions.map(|(it, scope)| rule.admits(it, scope)), [true, true, false, false]);
    assert_eq!(rule.pools(Vec::new()), Ok(vec!["macs"]));
    assert_eq!(rule.pools(vec!["macs", "large"]), Err("large"));
    assert_eq!(rule.pools(vec!["Default"]), Ok(vec!["Default"]));
    assert!(worker.to_string().contains(r#"the actions of the scopes ["", "pr/*"], in the pools"#));
}

#[test]
fn a_wrong_file_is_refused_with_its_line() {
    for (from, to, line, what) in [
        ("share = true", "shared = true", 20, "unknown field `shared`"),
        ("repository_id = 7\n", "", 16, "needs repository_id"),
        ("repository_id = 7", "repository_id = \"*\"", 17, "is a number"),
        ("share = true", "trust_child_pipelines = true", 20, "the preset gitlab"),
        ("share = true", "scope = \"a\"", 20, "the preset chooses"),
        ("claims = { groups = \"eng\", email = \"*@example.com\" }", "", 29, "needs claims"),
        ("issuer = \"people\"", "issuer = \"staff\"", 29, "no table [issuer.staff]"),
        ("[\"execute\"]", "[\"write\"]", 31, "not among the rights read, execute"),
        ("[\"read\"]", "[\"admin\"]", 46, "cannot grant admin"),
        ("anyone = true", "anyone = false", 44, "exactly one of"),
        ("anyone = true", "anyone = true\nshare = true", 46, "share needs a scope"),
        ("anyone = true", "anyone = true\nscope = \"{sub}\"", 46, "only placeholder"),
        ("[\"read\"]", "[\"work\"]", 46, "cannot grant work"),
        ("[\"execute\"]", "[\"execute\", \"work\"]", 31, "can grant nothing else"),
        ("[\"execute\"]", "[\"work\"]", 32, "no scope of its own"),
        ("rights = []", "rights = []\nscopes = 'a'", 38, "needs the permission work"),
        ("rights = []", "rights = 'work'\nscopes = '*a'", 38, "only at its end"),
        ("rights = []", "rights = 'work'\npools = 'a*'", 38, "a whole name"),
        ("rights = []", "rights = 'work'\npools = []", 38, "is empty"),
        ("rights = []", "rights = []\nworkers = 'external'", 38, "needs a scope"),
        ("share = true", "workers = 'outside'", 20, "\"external\" or \"any\""),
        ("{team}", "{team", 32, "placeholders"),
        ("{team}", "{}", 32, "placeholders"),
        ("{identity}", "{identity", 32, "placeholders"),
        ("*@example.com", "*@*", 30, "may have one *"),
        ("*@example.com", "", 30, "must not be empty"),
        ("[issuer.people]", "[issuer.'a:b']", 10, "has letters"),
        ("[issuer.people]", "[issuer.'']", 10, "has letters"),
        ("login.example.com", "gitlab.com", 10, "the same url and audience"),
        ("\"a/secret\"", "\"*/secret\"", 36, "only at its end"),
        ("https://login", "http://login", 11, "https://"),
        ("[issuer.people]", "[issuer.token]", 10, "is not token"),
        ("name = \"{email}\"", "name = {email}", 13, ""),
    ] {
        let error = PolicyFile::parse(POLICY.replacen(from, to, 1).as_bytes()).err().unwrap();
        assert!(error.line == line && error.what.contains(what), "{to}: {error}");
    }
}

proptest! {
    #[test]
    fn a_changed_file_is_parsed_or_refused_within_its_lines(
        at: prop::sample::Index,
        removed in 0..20_usize,
        inserted in "[ -~\\n]{0,8}",
    ) {
        let mut text = POLICY.to_owned();
        let start = at.index(text.len());
        text.replace_range(start..text.len().min(start + removed), &inserted);
        match PolicyFile::parse(text.as_bytes()) {
            Ok(policy) => drop((policy.identify(Subject::Token("a/ci")), policy.warnings())),
            Err(error) => prop_assert!(error.line <= text.split('\n').count()),
        }
    }

    #[test]
    fn a_star_stands_for_any_text_between_its_neighbours(start in "[ab]{0,3}", end in "[ab]{0,3}", text in "[ab]{0,6}") {
        let expected = text.len() >= start.len() + end.len() && text.starts_with(&start) && text.ends_with(&end);
        prop_assert_eq!(Pattern::parse(&format!("{start}*{end}")).unwrap().matches(&text), expected);
    }
}
