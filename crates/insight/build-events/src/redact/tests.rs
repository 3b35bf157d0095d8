//! Tests of which text counts as a secret in options, variables and console output, and of which
//! text stays.

use proptest::prelude::*;

use super::*;

fn redactor() -> Redactor {
    Redactor::new(&Arc::new(Redaction {
        patterns: vec![r"pin (?P<secret>\d+)".parse().unwrap(), "¤.".parse().unwrap()],
        keep_env: vec!["my_*".into(), "CACHE_KEY".into()],
        secrets: vec!["open-sesame".into()],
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
