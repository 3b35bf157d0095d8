//! Tests of which files get a warning, and which get none.

use proptest::prelude::*;

use super::*;

const ISSUERS: &str = "
[issuer.hub]
preset = 'github'
url = 'https://hub.example.com'
audience = 'builds'
[issuer.raw]
url = 'https://hub.example.com'
audience = 'raw'
[issuer.people]
url = 'https://login.example.com'
audience = 'pages'
";

/// The warnings about `rules`, of which each is one line. They count from 1.
fn warnings(rules: &[&str]) -> Vec<String> {
    let with_rights = |rule: &&str| {
        let rights = if rule.contains("rights") { "" } else { ", rights = 'read'" };
        format!("{{ {rule}{rights} }}")
    };
    let rules: Vec<_> = rules.iter().map(with_rights).collect();
    let text = format!("rule = [{}]{ISSUERS}", rules.join(",\n"));
    let all = PolicyFile::parse(text.as_bytes()).unwrap().warnings();
    all.iter().filter(|it| it.line <= rules.len()).map(ToString::to_string).collect()
}

#[test]
fn a_shadowed_rule_is_named_with_the_rule_that_shadows_it() {
    for rules in [
        ["anyone = true", "token = 'ci'"],
        ["anyone = true", "issuer = 'hub', repository_id = 1"],
        ["token = 'ci/*'", "token = 'ci/pr-*'"],
        ["token = 'ci/*'", "token = ['pr/*', 'ci/pr-*']"],
        ["certificate = '*'", "certificate = 'a', instances = 'x'"],
        ["token = 'a', instances = 'x/*'", "token = 'a', instances = ['x/y', 'x/z*']"],
        [
            "issuer = 'hub', repository_id = [1, 2], trusted_branches = 'main'",
            "issuer = 'hub', repository_id = 1, trusted_branches = 'next'",
        ],
        ["issuer = 'people', claims.sub = '*'", "issuer = 'people', claims.groups = 'a'"],
        [
            "issuer = 'people', claims.groups = 'a'",
            "issuer = 'people', claims = { groups = 'a', email = 'b' }",
        ],
    ] {
        let found = warnings(&rules);
        let is_named = |it: &String| {
            it.starts_with("line 2: this rule never applies") && it.contains("at line 1")
        };
        assert!(found.len() == 1 && found.iter().all(is_named), "{rules:?}: {found:?}");
        let reversed = warnings(&[rules[1], rules[0]]);
        assert!(reversed.is_empty(), "{rules:?}: {reversed:?}");
    }
}

#[test]
fn a_rule_that_cannot_match_or_is_too_wide_gets_one_warning() {
    for (rule, what) in [
        ("token = 'token:ci/*'", "can never match"),
        ("token = 'ci, pr'", "can never match"),
        ("token = []", "token is empty"),
        ("certificate = 'CN=runner'", "can never match"),
        ("token = 'a', instances = 'x', rights = 'metrics'", "opens nothing"),
        ("token = 'a', rights = ['execute', 'internet']", "counts only for the runners"),
        ("issuer = 'hub', repository_id = 1, trusted_branches = 'refs/heads/main'", "never match"),
        ("issuer = 'hub', repository_id = 1, trusted_branches = '^v[0-9]'", "never match"),
        ("issuer = 'hub', repository_id = 1, claims.ref = 'main'", "never match"),
        ("issuer = 'hub', repository_id = 1, claims.ref = 'release/*'", "never match"),
        ("anyone = true, rights = 'upload'", "upload results"),
        ("anyone = true, rights = 'execute', scope = 'forks'", "run commands"),
        ("token = '*', rights = 'admin'", "administrator"),
        ("issuer = 'hub', repository_id = 1, rights = 'admin'", "administrator"),
        ("issuer = 'people', claims.sub = '*', rights = 'admin'", "administrator"),
        ("issuer = 'raw', claims.ref = 'refs/heads/main'", "anybody with an account"),
        ("issuer = 'raw', claims.sub = 'repo:*'", "anybody with an account"),
        ("issuer = 'raw', claims.repository = ['acme/app', 'acme*']", "anybody with an account"),
        ("issuer = 'raw', claims.repository_id = 1, rights = 'upload'", "pull request"),
        ("issuer = 'raw', claims.sub = 'repo:acme/app:*', rights = 'upload'", "pull request"),
    ] {
        let found = warnings(&[rule]);
        assert!(found.len() == 1 && found[0].contains(what), "{rule}: {found:?}");
    }
}

#[test]
fn ordinary_rules_get_no_warning() {
    let found = warnings(&[
        "token = 'ci/*', instances = 'a/*', rights = 'upload'",
        "token = 'ci/*', instances = 'a*'",
        "token = 'admin/*', rights = 'admin'",
        "issuer = 'hub', repository_id = 1, claims.ref = '*/main', rights = 'upload'",
        "issuer = 'hub', repository_id = [1, 2], trusted_branches = ['main', 'release/*']",
        "issuer = 'raw', claims.sub = 'repo:acme/app:ref:refs/heads/main', rights = 'upload'",
        "issuer = 'raw', claims.repository = 'acme/*', rights = 'upload', scope = '{ref}'",
        "issuer = 'people', claims.groups = 'platform', rights = 'admin'",
        "issuer = 'people', claims.sub = '*', rights = 'execute'",
        "anyone = true, rights = ['upload', 'pages'], scope = 'forks'",
    ]);
    assert!(found.is_empty(), "{found:?}");
}

#[test]
fn an_empty_file_and_credentials_without_a_rule_get_a_warning() {
    let lines = |text: &str| -> Vec<usize> {
        PolicyFile::parse(text.as_bytes()).unwrap().warnings().iter().map(|it| it.line).collect()
    };
    assert_eq!(lines("# Nothing yet\n"), [1]);
    let token = format!("[tokens]\nci = '{}'\n", "0".repeat(64));
    assert_eq!(lines(&format!("{token}[[rule]]\ntoken = 'ci/*'\nrights = []")), [2]);
    assert_eq!(lines(&format!("[[rule]]\ntoken = 'a'\nrights = []{ISSUERS}")), [4, 8, 11]);
    let slash = "[issuer.lab]\npreset = 'gitlab'\nurl = 'https://lab.example.com/'\naudience = 'a'";
    assert_eq!(lines(&format!("\n{slash}\n[[rule]]\nanyone = true\nrights = []")), [2]);
}

proptest! {
    #[test]
    fn a_pattern_covers_another_if_it_matches_all_its_texts(
        wide in "[ab]{1,2}|[ab]{0,2}\\*[ab]{0,2}",
        narrow in "[ab]{1,3}|[ab]{0,2}\\*[ab]{0,2}",
    ) {
        let [wide, narrow] = [wide, narrow].map(|text| Pattern::parse(&text).unwrap());
        let texts = ["", "a", "b", "c"].map(|filling| narrow.text().replace('*', filling));
        prop_assert_eq!(wide.covers(&narrow), texts.iter().all(|text| wide.matches(text)));
    }
}

#[test]
fn only_a_shadowed_rule_that_allows_less_is_a_shadowed_restriction() {
    let found = |first: &str, second: &str| {
        let text = format!("rule = [{{ token = 'a/*', {first} }},\n{{ token = 'a/b', {second} }}]");
        PolicyFile::parse(text.as_bytes()).unwrap().shadowed_restriction()
    };
    let scoped = "rights = 'execute', scope = 's'";
    let external = &format!("{scoped}, workers = 'external'");
    for (wide, narrow) in [
        ("rights = 'execute'", "rights = 'read'"),
        ("rights = 'execute'", scoped),
        ("rights = 'execute'", "rights = 'execute', max_slots = 2"),
        (&format!("{scoped}, share = true"), scoped),
        (scoped, external),
        (external, &format!("{external}, pool = 'p'")),
        ("rights = 'work'", "rights = 'work', scopes = 's*'"),
        ("rights = 'work'", "rights = 'work', instances = 'x'"),
        ("rights = 'work'", "rights = 'work', pools = 'p'"),
        ("rights = 'work', secrets = true", "rights = 'work'"),
        ("rights = 'work', share = true", "rights = 'work'"),
    ] {
        let cause = "line 2 of the policy: this rule never applies, because the rule at line 1 matches first";
        assert_eq!(found(wide, narrow).as_deref(), Some(cause), "{narrow}");
        assert_eq!([found(narrow, wide), found(narrow, narrow)], [None, None], "{narrow}");
    }
}

#[test]
fn a_shadowed_rule_that_trusts_fewer_branches_is_a_shadowed_restriction() {
    let is_found = |branches: [&str; 2]| {
        let start = "issuer = 'hub', repository_id = 1, rights = 'upload'";
        let rules = branches.map(|it| format!("{{ {start}, trusted_branches = '{it}' }}"));
        let text = format!("rule = [{}]{ISSUERS}", rules.join(","));
        PolicyFile::parse(text.as_bytes()).unwrap().shadowed_restriction().is_some()
    };
    assert!(is_found(["v*", "v1"]) && !is_found(["v1", "v*"]));
}

#[test]
fn a_public_issuer_needs_a_claim_that_names_an_owner() {
    for (claim, count) in [("sub = '*'", 1), ("email = '*@example.com'", 0)] {
        let text = format!(
            "issuer.lab = {{ url = 'https://gitlab.com', audience = 'a' }}
            sign_in.issuer = 'lab'
            rule = [{{ issuer = 'lab', claims.{claim}, rights = 'upload' }}]"
        );
        assert_eq!(PolicyFile::parse(text.as_bytes()).unwrap().warnings().len(), count, "{claim}");
    }
}
