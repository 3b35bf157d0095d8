//! Flags from variables and files, through the public parser.

use crate::{CommandLine, Environment, FlagError, Flags, Machine, Settings};

fn parse(line: &[&str], variables: &[(&str, &str)], file: &[u8]) -> Result<Flags, FlagError> {
    let config = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&config, file).unwrap();
    let mut environment: Environment =
        variables.iter().map(|&(name, value)| (name.into(), value.into())).collect();
    environment.insert("BBB_CONFIG".into(), config.path().display().to_string());
    let words = ["buildbuildbuild"].iter().chain(line).map(Into::into);
    match crate::parse_in(words, &environment)? {
        CommandLine::Run(flags) => Ok(*flags),
        other => panic!("{other:?}"),
    }
}

fn resolve(flags: &Flags) -> Result<Settings, FlagError> {
    let cache_dir = Some("/var/cache/b".into());
    Settings::resolve(flags, &Machine { cache_dir, memory_bytes: 8 << 30, ..Machine::default() })
}

#[test]
fn flags_precede_variables_which_precede_the_file() {
    let file = b"port=3\nmemory=3GiB\nworker_slots=3\nplatform=a=3\nfetch_only=a\nfetch_only=b";
    let variables = [
        ("BBB_PORT", "2"),
        ("BBB_MEMORY", "2GiB"),
        ("BBB_WORKER_SLOTS", ""),
        ("BBB_PLATFORM", "b=2"),
        ("BBB_PLATFORM_2", "c=2"),
    ];
    let flags = parse(&["--port=1"], &variables, file).unwrap();
    assert_eq!(flags.port, 1);
    assert_eq!(flags.memory.unwrap(), "2GiB");
    assert_eq!(flags.worker_slots, Some(crate::Slots::Fixed(3)));
    assert_eq!(flags.platform, ["b=2", "c=2"]);
    assert_eq!(flags.fetch_only, ["a", "b"].map(|host| host.parse().unwrap()));
}

#[test]
fn a_file_may_be_written_as_flags_or_as_variables_in_any_encoding() {
    for text in [
        "worker_slots=4\nsync_writes=true",
        "--worker_slots=4\r\n--sync_writes\r\n",
        "\u{feff}# Slots\nexport BBB_WORKER_SLOTS=\"4\"\nBBB_PORT=\nSync-Writes = 'true'",
    ] {
        let utf16 = format!("\u{feff}{text}").encode_utf16().flat_map(u16::to_le_bytes).collect();
        for bytes in [text.as_bytes().to_vec(), utf16] {
            let settings = resolve(&parse(&[], &[], &bytes).unwrap()).unwrap();
            assert_eq!((settings.worker_slots, settings.sync_writes), (4, true), "{text:?}");
        }
    }
}

#[test]
fn refusals_name_the_line_or_the_variable_but_no_secret() {
    let refusal = |variables: &[(&str, &str)], file: &str| {
        let flags = parse(&[], variables, file.as_bytes());
        flags.and_then(|flags| resolve(&flags)).unwrap_err().to_string()
    };
    for (file, expected) in [
        ("\nworker_slot=1", "line 2: unknown flag \"worker_slot\", did you mean --worker_slots?"),
        ("secret_key: hunter2=", "line 1: write secret_key=KEY"),
        ("hunter2", "line 1: write NAME=VALUE"),
        ("port=1\nport=2", "line 2: set it once"),
        ("port=x", "line 1)"),
        ("config=other", "one file cannot name another"),
    ] {
        assert!(refusal(&[], file).ends_with(expected), "{}", refusal(&[], file));
    }
    assert!(refusal(&[("BBB_PORT", "x")], "").ends_with("(set by the variable BBB_PORT)"));
    assert!(refusal(&[], &"#".repeat(2 << 20)).ends_with("larger than the limit of 1 MiB"));
}

#[test]
fn a_misspelled_variable_gets_a_note_and_a_foreign_one_none() {
    let flags = parse(&[], &[("BBB_WORKERSLOTS", "1"), ("BBB_SOMETHING", "1")], b"").unwrap();
    let expected = "the variable BBB_WORKERSLOTS is ignored; did you mean BBB_WORKER_SLOTS?";
    assert_eq!(flags.sources.notes, [expected]);
}

#[test]
fn the_file_supplies_variables_for_libraries_that_the_environment_lacks() {
    let flags = parse(&[], &[("AWS_REGION", "a")], b"AWS_REGION=b\nAWS_PROFILE=c").unwrap();
    assert_eq!(flags.sources.variables, [("AWS_PROFILE".into(), "c".into())].into());
}

#[test]
fn the_printed_settings_show_origins_and_hide_secrets() {
    let line = ["--listen=127.0.0.1", "--bucket=/b", "--otlp_endpoint=https://u:hunter2@c"];
    let key = [("BBB_SECRET_KEY", "hunter2-K3yR0XbW9Zq7LmT2vNs8JdYc5HfPa1Ge4uQw6Ei")];
    let file = "required_header=a=hunter2\nread_only_header=a=hunter22\notlp_header=b=hunter2\n\
                platform=token=hunter2\nredact=hunter2\nAWS_SECRET_ACCESS_KEY=hunter2\n\
                max_action_timeout=1.5s\nwebhook=https://hooks/hunter2";
    let flags = parse(&line, &key, file.as_bytes()).unwrap();
    let text = crate::describe(&flags, &resolve(&flags).unwrap(), &Machine::default());
    assert!(!text.contains("hunter"), "{text}");
    for expected in [
        "# From the command line:\nbucket=/b\n",
        "# From the variable BBB_SECRET_KEY:\nsecret_key=<hidden>\n",
        "line 1:\nrequired_header=a=<hidden>\n",
        "line 6:\nAWS_SECRET_ACCESS_KEY=<hidden>\n",
        "# memory: 1 GiB\n",
        "# drain_timeout: 25s\n",
        "# action_timeout: 1s500ms\n",
    ] {
        assert!(text.contains(expected), "{expected} in {text}");
    }
}

#[test]
fn the_printed_defaults_of_a_worker_are_its_own() {
    let flags = parse(&["worker", "--cache_dir=/var/cache/b"], &[], b"").unwrap();
    let settings =
        Settings::resolve_for_worker(&flags, &Machine { cores: 2, ..Machine::default() });
    let text = crate::describe(&flags, &settings.unwrap(), &Machine::default());
    assert!(text.contains("# worker_slots: auto\n") && text.contains("# sandbox: namespaces\n"));
    assert!(!text.contains("# port:"), "{text}");
}

#[test]
fn values_that_a_shell_would_expand_get_a_note_without_the_value() {
    for (line, expected) in [
        ("BBB_BUCKET=s3://builds/hunter  # prod", Some("has a comment")),
        ("BBB_CACHE_DIR=~/hunter", Some("begins with ~")),
        ("BBB_REQUIRED_HEADER=hunter=${TOKEN}", Some("$ expression")),
        ("BBB_CACHE_DIR=$HOME/hunter", Some("$ expression")),
        ("AWS_SECRET_ACCESS_KEY=$(cat hunter)", Some("$ expression")),
        ("BBB_REQUIRED_HEADER=a=x$Y#z~", None),
        ("BBB_REDACT=a #${1}", None),
        ("AWS_CONFIG_FILE=~/config", None),
    ] {
        // systemd passes the line on as a variable.
        let as_variable = parse(&[], &[line.split_once('=').unwrap()], b"");
        for flags in [parse(&[], &[], line.as_bytes()), as_variable] {
            let notes = flags.unwrap().sources.notes.join("\n");
            assert!(expected.map_or(notes.is_empty(), |it| notes.contains(it)), "{line}: {notes}");
            assert!(!notes.contains("hunter"), "{notes}");
        }
    }
    let flags = parse(&["--cache_dir=~/c"], &[("required_header", "a=b")], b"").unwrap();
    let [ignored, home] = &flags.sources.notes[..] else { panic!("{:?}", flags.sources.notes) };
    assert!(
        ignored.ends_with("mean BBB_REQUIRED_HEADER?") && home.starts_with("--cache_dir, set by")
    );
}

#[test]
fn a_worker_takes_its_headers_and_certificates_from_variables_and_hides_its_key() {
    let line = [
        "worker",
        "--tls_certificate=/ca",
        "--header=a=1",
        "--header=b=2",
        "--tls_client_certificate=/cert",
        "--tls_client_key=/etc/key",
    ];
    let variables =
        [("BBB_TLS_CERTIFICATE", "/overridden"), ("BBB_TLS_CLIENT_CERTIFICATE", "/cert")];
    let file = b"BBB_TLS_CLIENT_KEY=/etc/key\nBBB_HEADER=a=1\nBBB_HEADER_2=b=2";
    let flags = parse(&line[..2], &variables, file).unwrap();
    assert_eq!(flags.subcommand, parse(&line, &[], b"").unwrap().subcommand);
    assert!(flags.sources.notes.is_empty(), "{:?}", flags.sources.notes);
    assert!(
        resolve(&flags).unwrap().sandbox_config("/f".as_ref()).hidden.contains(&"/etc/key".into())
    );
}

#[test]
fn the_settings_of_a_worker_start_no_node() {
    let worker = parse(&["worker"], &[], b"").unwrap().subcommand;
    for (variable, file) in [("", "BBB_COMMAND='worker'\r\n"), ("worker", "")] {
        let flags = parse(&[], &[("BBB_COMMAND", variable)], file.as_bytes());
        assert_eq!(flags.unwrap().subcommand, worker);
    }
    assert_eq!(parse(&[], &[], b"BBB_COMMAND=").unwrap().subcommand, None);
    assert!(parse(&[], &[], b"BBB_COMMAND=wroker").is_err());
}
