//! Tests of which text counts as a secret in options, variables and console output, and of which
//! text stays.

use proptest::prelude::*;

use super::*;
use crate::proto::{
    ActionExecuted, OptionsParsed, Pair, Pairs,
    command_line::{Flag, Flags},
};

fn redactor() -> Redactor {
    redactor_with_key("a key")
}

fn redactor_with_key(secret: &str) -> Redactor {
    let fingerprint_key = FingerprintKey::default();
    fingerprint_key.set(secret);
    Redactor::new(&Arc::new(Redaction {
        patterns: vec![r"pin (?P<secret>\d+)".parse().unwrap(), "¤.".parse().unwrap()],
        keep_env: vec!["my_*".into(), "CACHE_KEY".into()],
        secrets: KnownSecrets::from_iter(["open-sesame"]),
        fingerprint_key,
    }))
}

fn option(redactor: &mut Redactor, option: &str) -> String {
    let mut option = option.to_owned();
    redactor.option(&mut option);
    redactor.text("explicit", &option).unwrap_or(option)
}

#[test]
fn removes_secrets_from_output() {
    let redactor = redactor();
    // `#` stands for the mask.
    for (text, expected) in [
        ("get https://ci:p@ss@host/a@b", "get https://host/a@b"),
        ("--remote_header=x-id=a b --jobs=2", "--remote_header=x-id=# --jobs=2"),
        ("--bes_header x-id=a\nnext", "--bes_header x-id=#\nnext"),
        ("--test_env='A=b -c' //x", "--test_env='A=#' //x"),
        (
            "env - \\\n  A='b\nc' \\\n  PATH=/bin \\\n  cc",
            "env - \\\n  A=# \\\n  PATH=/bin \\\n  cc",
        ),
        ("DB_PASSWORD=\"a\\\" b\" run --api-key=c d", "DB_PASSWORD=# run --api-key=# d"),
        ("curl -H 'Authorization: Bearer abc' url", "curl -H 'Authorization: #' url"),
        ("DB_PWD=a privateKey=b db.pwd=c paSSword=d", "DB_PWD=# privateKey=# db.pwd=# paSSword=#"),
        ("DBPASS=a SSHKEY2=b oauth=c", "DBPASS=# SSHKEY2=# oauth=#"),
        ("{\"api_key\": \"abcd1234\"} Bearer abcd1234", "{\"api_key\": \"#\"} Bearer #"),
        ("password: abc", "password: #"),
        ("GH_PAT=a ghPat=b sshKeyFile=c", "GH_PAT=# ghPat=# sshKeyFile=#"),
        ("'TOKEN=a b' TOKEN=a'b c'", "'TOKEN=#' TOKEN=# c'"),
        (r"TOKEN=a\ b TOKEN=a\\ TOKEN='a\' b", "TOKEN=# TOKEN=# TOKEN=# b"),
        ("TOKEN='unclosed\nnext", "TOKEN=#\nnext"),
        ("TOKEN=a,KEY=b TOKEN=<c> TOKEN=10", "TOKEN=# TOKEN=# TOKEN=#"),
        ("TOKEN=open-sesame:more", "TOKEN=#"),
        ("login --password abc --verbose", "login --password # --verbose"),
        ("pin 1234, say open-sesame ¤é!", "pin #, say # #!"),
        (&format!("use ghp_{}.", "a".repeat(36)), "use #."),
    ] {
        assert_eq!(redactor.text("stderr", text), Some(expected.replace('#', MASK)));
    }
}

#[test]
fn leaves_ordinary_output_alone() {
    for text in [
        "if (token==x) author=me",
        "//svc/authorization:lib auth-token:test //:api-key: authorization::Check",
        "@repo//pkg:a http://host/@b",
        "--use_auth=true -DA=b",
        "--define=A=b my_env A=b my_header A=b MONKEY=a",
        "--test_env=EMPTY= --jobs=2 TOKEN=<redacted>",
        "PWD=/src lastAuthor=me searchKeywords=a",
        "unexpected token: identifier, sort_keys=True",
    ] {
        assert_eq!(redactor().text("stderr", text), None);
    }
}

#[test]
fn keeps_only_listed_variables_and_fingerprints_the_harmless_rest() {
    let redactor = &mut redactor();
    for kept in ["--action_env=PATH=/bin", "--test_env=MY_A=b", "--repo_env=CACHE_KEY=c"] {
        assert_eq!(option(redactor, kept), kept);
    }
    assert_eq!(option(redactor, "--test_env=MY_TOKEN=a -b"), "--test_env=MY_TOKEN=<redacted>");
    let [one, two] =
        ["--client_env=f%%=1", "--client_env=f%%=2"].map(|text| option(redactor, text));
    assert!(one.starts_with("--client_env=f%%=<redacted:") && one != two, "{one} {two}");
}

#[test]
fn the_hash_of_a_fingerprint_depends_on_the_key_and_the_name() {
    let hash = |key, name| {
        let masked = option(&mut redactor_with_key(key), &format!("--test_env={name}=guess"));
        masked[masked.len() - "1a2b>".len()..].to_owned()
    };
    assert_eq!(hash("one", "A"), hash("one", "A"));
    assert_ne!(hash("one", "A"), hash("two", "A"));
    assert_ne!(hash("one", "A"), hash("one", "B"));
}

#[test]
fn a_secret_from_an_option_is_removed_from_output_but_not_from_labels() {
    let redactor = &mut redactor();
    option(redactor, "--client_env=DB_PASSWORD=postgres");
    assert_eq!(redactor.text("stderr", "as postgres").unwrap(), "as <redacted>");
    assert_eq!(redactor.text("label", "//postgres:client"), None);
}

#[test]
fn shows_the_harmless_variables_of_an_action() {
    let redactor = Redactor::with_environment(&Arc::default(), [("NPM_AUTH", "planted-value")]);
    for name in ["PWD", "OLDPWD", "GIT_AUTHOR_NAME", "KEYWORDS", "PASSES", "BYPASS", "GOPRIVATE"] {
        assert!(!redactor.hides(name, "/proc/self/cwd"), "{name}");
    }
    assert!(!redactor.hides("TOKENIZERS_PARALLELISM", "false"));
    assert!(redactor.hides("MYSQL_PWD", "a") && redactor.hides("COPY", "a planted-value"));
}

#[test]
fn a_secret_that_bazel_encodes_twice_is_removed_from_output() {
    let redactor = &mut redactor();
    option(redactor, "--client_env=DB_PASSWORD=sÃ©same-ouvre");
    assert_eq!(redactor.text("stderr", "as sésame-ouvre").unwrap(), "as <redacted>");
}

#[test]
fn keeps_the_expression_of_a_query_and_not_the_arguments_of_a_program() {
    for (command, expected) in [("cquery", &["residual"][..]), ("run", &[]), ("", &[])] {
        let section = |label: &str, word: &str| Section {
            label: label.into(),
            words: Some(crate::proto::command_line::Words { words: vec![word.into()] }),
            flags: None,
        };
        let sections = vec![section("command", command), section("residual", "deps(//a)")];
        let mut line = CommandLine { label: "canonical".into(), sections };
        redactor().command_line(&mut line);
        let kept = line.sections.iter().filter(|section| section.words.is_some());
        assert_eq!(kept.map(|section| &section.label).collect::<Vec<_>>(), expected);
    }
}

#[test]
fn removes_the_argument_after_a_secret_flag() {
    let mut words =
        ["--test_arg=--token", "--jobs=2", "--test_arg=a", "--test_arg=b"].map(String::from);
    redactor().arguments(words.iter_mut(), "--test_arg=");
    assert_eq!(words[1..], ["--jobs=2", "--test_arg=<redacted>", "--test_arg=b"]);
}

#[test]
fn a_secret_argument_is_removed_from_the_whole_command() {
    let words = ["echo hunter22", "--token", "hunter22", "--key=a", "b", "--out", "c"];
    assert_eq!(
        redactor().command(&words.map(String::from)).join(" "),
        "echo # --token # --key=# b --out c".replace('#', MASK)
    );
}

#[test]
fn removes_secrets_from_each_kind_of_event() {
    let words = |text: &str| text.split_whitespace().map(String::from).collect();
    let options = |text| Payload::OptionsParsed(OptionsParsed { explicit: words(text) });
    let action = |success, text| {
        Payload::Action(ActionExecuted { success, command: words(text), ..Default::default() })
    };
    let metadata = |key: &str, value: &str| {
        Payload::Metadata(Pairs { pairs: vec![Pair { key: key.into(), value: value.into() }] })
    };
    let line = |text: &str| {
        let flags = text.split(' ').filter_map(|flag| flag.split_once('='));
        let flags = flags.map(|(name, value)| Flag {
            name: name.into(),
            value: value.into(),
            source: String::new(),
        });
        let section =
            Section { flags: Some(Flags { flags: flags.collect() }), ..Section::default() };
        Payload::CommandLine(CommandLine { label: "canonical".into(), sections: vec![section] })
    };
    for (mut event, expected) in [
        (options("--bes_header=a=b"), options("--bes_header=a=<redacted>")),
        (action(false, "login --key a"), action(false, "login --key <redacted>")),
        (action(true, "login --key a"), action(true, "")),
        (metadata("API_KEY", "a"), metadata("API_KEY", MASK)),
        (metadata("BRANCH", "a"), metadata("BRANCH", "a")),
        (line("default_override=a bes_header=a=b"), line("bes_header=a=<redacted>")),
        (
            line("test_arg=--key jobs=2 test_arg=a"),
            line("test_arg=--key jobs=2 test_arg=<redacted>"),
        ),
    ] {
        redactor().redact_payload(&mut event);
        assert_eq!(event, expected);
    }
}

#[test]
fn a_stream_remembers_a_bounded_number_of_secrets() {
    let named = ["short", "sesame-1", "sesame-123", "sesame-1", "sesame-12"].map(String::from);
    let numbered = (4..=MAX_KNOWN_SECRETS + 1).map(|number| format!("number-{number:02}"));
    let mut redactor = Redactor::new(&Arc::default());
    named.into_iter().chain(numbered).for_each(|secret| redactor.remember_secret(&secret));
    assert_eq!(
        redactor.text("", "short sesame-123 sesame-12 sesame-1 number-64 number-65").unwrap(),
        "short # # # # number-65".replace('#', MASK)
    );
}

#[test]
fn an_assignment_is_masked_in_a_uri_but_not_in_a_label() {
    assert_eq!(redactor().text("uri", "/a?token=b").unwrap(), "/a?token=<redacted>");
    assert_eq!(redactor().text("label", "//a:token=b"), None);
}

#[test]
fn an_operators_pattern_may_match_a_variable_with_its_name_or_without() {
    for pattern in [r"PIN=\d+", r"^\d+$"] {
        let rules = Redaction { patterns: vec![pattern.parse().unwrap()], ..Redaction::default() };
        assert!(Redactor::new(&rules.into()).hides("PIN", "1234"), "{pattern}");
    }
}

#[test]
fn patterns_compare_by_their_text_and_must_not_match_empty_text() {
    let [one, same, other, empty] = ["a+", "a+", "b+", "a*"].map(SecretPattern::from_str);
    assert!(one == same && one != other);
    assert_eq!(empty, Err("the pattern matches empty text".into()));
}

proptest! {
    #[test]
    fn no_surrounding_lines_hide_a_secret(
        before in "([a=é \\\\\n-]|--test_env|KEY){0,20}",
        after in "[a=é'\" \\\\\n-]{0,20}",
        form in "--remote_header[= ]x=|--action_env[= ]'?A=|A_TOKEN='?",
    ) {
        let text = format!("{before}.\n{form}hunter2{after}");
        prop_assert!(!redactor().text("stderr", &text).unwrap().contains("hunter2"));
    }
}
