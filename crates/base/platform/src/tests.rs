//! Tests of platform properties: options, routing to workers, redaction, and that
//! `docs/reference/properties.md` lists exactly the table of known properties.

use std::{collections::BTreeMap, time::Duration};

use proptest::{prelude::*, test_runner::RngSeed};

use crate::{
    options::MAX_TOTAL_BYTES,
    redact::SECRET_WORDS,
    table::{Rule, rules},
    *,
};

const MANUAL: &str = include_str!("../../../../docs/reference/properties.md");

fn pair(text: &str) -> (&str, &str) {
    text.split_once('=').unwrap()
}

/// Parses `name=value;name=value`.
fn parse(text: &str) -> Result<ActionOptions, InvalidProperty> {
    let pairs = text.split(';').map(pair).map(|(name, value)| (name.into(), value.into()));
    ActionOptions::parse(&pairs.collect::<Vec<_>>())
}

#[test]
fn manual_documents_exactly_the_table() {
    let mut documented = BTreeMap::new();
    let (first_section, _) = MANUAL.split_once("\n## ").unwrap();
    for row in first_section.lines().filter(|line| line.starts_with("| `")) {
        // A row is `| property | handling | details |`, so cell 0 is empty.
        let cells: Vec<_> = row.split('|').map(str::trim).collect();
        for name in cells[1].split(", ") {
            assert!(documented.insert(name.trim_matches('`'), (cells[2], cells[3])).is_none());
        }
    }
    for (name, rule) in rules() {
        let (handling, values) = match rule {
            Rule::Obey(_) | Rule::Credential | Rule::UsedElsewhere => ("obey", vec![]),
            Rule::ObeyInContainer { unset, .. } => ("obey", unset.to_vec()),
            Rule::Reserve(_) => ("reserve", vec![]),
            Rule::Match { unset } => ("match", vec![unset]),
            Rule::MatchHost => ("match", vec![]),
            Rule::Ignore => ("ignore", vec![]),
            Rule::Refuse { except, .. } => ("refuse", except.to_vec()),
            Rule::RefuseValue { value, .. } => ("refuse", vec![value]),
            Rule::RefuseCommandEdit => ("refuse", vec![]),
        };
        let row = documented.remove(name).unwrap_or_else(|| panic!("{name} is not documented"));
        assert_eq!(row.0, handling, "{name}");
        assert!(values.iter().all(|value| row.1.contains(&format!("`{value}`"))), "{name}");
    }
    assert!(documented.is_empty(), "not in the table: {documented:?}");
    assert!(SECRET_WORDS.iter().all(|word| MANUAL.contains(&format!("`{word}`"))));
}

#[test]
fn limits_cap_and_estimates_only_reserve() {
    // Amounts are (millicpus, bytes). A compute unit is 1 CPU and 2.5 GB.
    let amounts = |resources: Resources| (resources.millicpus, resources.memory_bytes);
    for (text, limit, reservation) in [
        ("OSFamily=linux", (0, 0), (0, 0)),
        ("cpus= 64 ;memory=1.5g", (64_000, 3 << 29), (64_000, 3 << 29)),
        ("cpus=1.0001;memory=0.5b", (1001, 1), (1001, 1)),
        ("EstimatedCPU=4000m;estimatedmemory=4.5GB", (0, 0), (4000, 4_500_000_000)),
        ("min-cores=2;min-mem=1024", (0, 0), (2000, 1024)),
        ("EstimatedCPU=0.5;EstimatedComputeUnits=2", (0, 0), (500, 5_000_000_000)),
        ("EstimatedComputeUnits=2;memory=1Gi", (0, 1 << 30), (2000, 1 << 30)),
        ("EstimatedCPU=;min-cores=0;Memory=large", (0, 0), (0, 0)),
        ("cores=2;min-cores=1", (2000, 0), (2000, 0)),
        ("min-cores=1;max-cores=64;max-mem=500", (64_000, 500), (1000, 0)),
        ("min-cores=4;max-cores=2;min-mem=9;max-mem=0", (2000, 0), (2000, 9)),
        ("max-cores=4;cpus=1;max-mem=1;memory=5", (1000, 5), (1000, 5)),
        ("resources:cpu=1.5;resources:memory=100", (0, 0), (1500, 100 << 20)),
        ("cpu_count=3;memory_kb=2", (0, 0), (3000, 2048)),
        ("dockerShmSize=128mb", (0, 0), (0, 128 << 20)),
        ("shm-size=1G;memory=1G", (0, 1 << 30), (0, 1 << 30)),
    ] {
        let options = parse(text).unwrap();
        assert_eq!(amounts(options.limit), limit, "{text}");
        assert_eq!(amounts(options.reservation()), reservation, "{text}");
    }
}

#[test]
fn reads_settings_in_any_case() {
    for (text, network) in [
        ("network=", None),
        ("network=ON", Some(true)),
        ("dockerNetwork=standard", Some(true)),
        ("dockerNetwork=host", Some(true)),
        ("dockernetwork=Off", Some(false)),
        ("network=off;dockerNetwork=bridge", Some(false)),
        ("Block-Network=True", Some(false)),
        ("block-network=false", None),
    ] {
        assert_eq!(parse(text).unwrap().network, network, "{text}");
    }
    let options = parse("staging=Plain;default-timeout=1m30s;shm-size=2Mi").unwrap();
    assert!(options.plain_staging);
    assert_eq!(options.default_timeout, Some(Duration::from_secs(90)));
    assert_eq!(options.shared_memory_bytes, Some(2 << 20));
    assert_eq!(parse("execroot-path=/src").unwrap().input_root.unwrap(), "/src");
    for (asked, seconds) in [("0", 0), ("5s", 5), ("1h", 30)] {
        let options = parse(&format!("termination-grace-period={asked}")).unwrap();
        assert_eq!(options.termination_grace, Some(Duration::from_secs(seconds)));
    }
}

#[test]
fn reads_the_image_the_user_and_the_devices() {
    let options = parse("Container-Image= docker://a ;dockerRunAsRoot=True").unwrap();
    assert_eq!(
        (options.image.unwrap(), options.user.unwrap()),
        ("docker://a".into(), "0:0".into())
    );
    assert_eq!(parse("dockerUser=me;dockerRunAsRoot=1").unwrap().user.unwrap(), "me");
    assert_eq!(
        parse("container-image=None;dockerUser=1000;dockerRunAsRoot=no"),
        Ok(ActionOptions::default())
    );

    let text = "sandbox-device-exclusive=/dev/b;sandbox-device=/dev/a, /dev/b,";
    let options = parse(text).unwrap();
    assert_eq!(Vec::from_iter(options.devices.values()), [&Sharing::Shared, &Sharing::Exclusive]);
    let required = Vec::from_iter(requirement(text.split(';').map(pair), &options));
    assert_eq!(
        required,
        [
            ("sandbox-device", "/dev/a"),
            ("sandbox-device", "/dev/b"),
            ("sandbox-device-exclusive", "/dev/b")
        ]
    );
    assert_eq!(parse("sandbox-device=kvm").unwrap_err().name, "sandbox-device");
}

#[test]
fn an_image_is_satisfied_by_its_own_offer_or_by_the_offer_of_any() {
    let asked = pair("container-image=docker://a");
    let (name, value) = offered_or_obeyed(asked.0, asked.1);
    assert_eq!(original_property((&name, &value)), asked);
    for (offer, is_enough, is_there) in
        [("docker://a", true, true), ("docker://*", true, false), ("docker://b", false, false)]
    {
        let offered = || [("container-image", offer)].into_iter();
        assert_eq!(is_satisfied(offered(), (&name, &value)), is_enough, "{offer}");
        assert_eq!(is_provided(offered(), asked), is_there, "{offer}");
    }
}

#[test]
fn refuses_bad_values_by_name() {
    let bad = "network=yes dockerNetwork=wifi network=on;network=yes staging= staging=copy cpus=1G \
               memory=M EstimatedCPU=many default-timeout=5 shm-size=0 shm-size=2G;memory=1G";
    for text in bad.split_whitespace() {
        assert_eq!(parse(text).unwrap_err().name, pair(text).0, "{text}");
    }
    for name in ["cpus", "memory"] {
        for value in ["", "0", "-1", "1.", "1e3", "1,5", "99999999999999999999", &"é".repeat(999)]
        {
            let error = parse(&format!("{name}={value}")).unwrap_err();
            assert!(error.name == name && error.what.len() < 300, "{error}");
        }
    }
}

#[test]
fn bounds_the_total_size() {
    let of_size = |bytes: usize| parse(&format!("a={}", "x".repeat(bytes - 1)));
    assert!(of_size(MAX_TOTAL_BYTES).is_ok());
    assert_eq!(of_size(MAX_TOTAL_BYTES + 1).unwrap_err().name, "properties");
}

#[test]
fn tells_hints_from_requirements() {
    let never = "cpus=1 resources:gpu=0 priority=3 container-image= Container-Registry-Password=x";
    let hints = "persistentWorkerKey=ab dockerNetwork=off unixUID=1000 Pool=Default \
                 container-image=none dockerPrivileged=False workload-isolation-type=oci \
                 use-self-hosted-executors=true max-cores=2 cache-silo-key=1 dockerAddCapabilities=SYS_PTRACE";
    let labels = "OSFamily=Linux Pool=gpu label:size=big choose-queue=q gpu=1 Network=fast";
    let unsupported = "unixUID=0 sandbox-device=/dev/kvm dockerPrivileged=True dockerRuntime=runsc \
                       workload-isolation-type=firecracker env-vars={} container-image=ubuntu \
                       dockerAddCapabilities=SYS_PTRACE,NET_ADMIN run-under=strace persistent-volumes=a:/a";
    let obeyed = "container-image=docker://a dockerRunAsRoot=True dockerUser=nobody";
    for (texts, expected, has_advice) in [
        (never, Routing::Never, false),
        (hints, Routing::IfOffered, false),
        (labels, Routing::Required, false),
        (unsupported, Routing::Required, true),
        (obeyed, Routing::IfOfferedElseObeyed, true),
    ] {
        for (name, value) in texts.split_whitespace().map(pair) {
            assert_eq!(routing(name, value), expected, "{name}");
            assert_eq!(advice(name, value).is_some(), has_advice, "{name}");
        }
    }
}

#[test]
fn matches_hosts_in_any_spelling_and_labels_exactly() {
    for (offered, required, expected) in [
        ("OSFamily=linux", "OSFamily=Linux", true),
        ("OSFamily=Linux", "osfamily=LINUX", true),
        ("Arch=x86_64", "Arch=AMD64", true),
        ("Arch=aarch64", "Arch=arm64", true),
        ("Arch=x86_64", "Arch=arm64", false),
        ("Arch=x86_64", "ISA=x86_64", false),
        ("resources:gpu=2", "resource:GPU=1.5", true),
        ("resources:gpu=2", "resources:gpu=3", false),
        ("resources:gpu=2", "resources:fpga=1", false),
        ("resources:gpu=/dev/a+/dev/c, /dev/b+/dev/c,", "resources:gpu=2", true),
        ("resources:gpu=/dev/a+/dev/c, /dev/b+/dev/c,", "resources:gpu=3", false),
        ("resources:gpu=a100", "resources:gpu=a100", true),
        ("resources:gpu=a100", "resources:gpu=1", false),
        ("dockerUseEntrypoint=true", "dockerUseEntrypoint=True", true),
        ("gpu=a100", "gpu=a100", true),
        ("gpu=a100", "gpu=A100", false),
    ] {
        assert_eq!(satisfies(pair(offered), pair(required)), expected, "{offered} {required}");
    }
}

#[test]
fn actions_with_network_avoid_workers_that_forbid_it() {
    let may_run = |action: &str, worker: &str| {
        let options = parse(action).unwrap();
        let required = requirement(action.split(';').map(pair), &options);
        required
            .filter(|(name, value)| routing(name, value) == Routing::Required)
            .all(|required| is_satisfied([pair(worker)].into_iter(), required))
    };
    for action in ["network=on", "network= ON", "DOCKERNETWORK=bridge"] {
        for worker in ["network=off", "Network=None", "dockernetwork=off", "block-network=true"] {
            assert!(!may_run(action, worker), "{action} on {worker}");
        }
        for worker in ["gpu=1", "network=on", "Network=fast", "block-network=false"] {
            assert!(may_run(action, worker), "{action} on {worker}");
        }
    }
    for action in ["network=", "network=off", "network=off;dockerNetwork=bridge"] {
        assert!(may_run(action, "network=off"), "{action}");
    }
    assert_eq!(forbids_network("network", "false"), Err("on or off"));
}

#[test]
fn names_only_the_properties_that_are_asked_in_vain() {
    assert_eq!(ignored("Recycle-Runner", "true"), Some("recycle-runner"));
    assert_eq!(ignored("workload-isolation-type", "oci"), Some("workload-isolation-type"));
    for text in ["recycle-runner=", "persistentWorkerKey=ab", "cpus=1", "gpu=1", "Pool=default"] {
        assert_eq!(ignored(pair(text).0, pair(text).1), None, "{text}");
    }
}

#[test]
fn a_header_may_change_only_what_the_command_does_not_see() {
    use Override::{Ignored, Obeyed, Refused, Satisfied};
    for (header, own, expected) in [
        ("estimatedcpu=2", "EstimatedCPU=1", Obeyed),
        ("default-timeout=2m", "", Obeyed),
        ("container-registry-password=x", "", Satisfied),
        ("container-image=docker://a", "container-image=docker://a", Satisfied),
        ("container-image=none", "", Satisfied),
        ("dockernetwork=none", "network=off", Satisfied),
        ("arch=amd64", "Arch=x86_64", Satisfied),
        ("osfamily=Linux", "", Satisfied),
        ("pool=default", "", Satisfied),
        ("gpu=1", "gpu=1", Satisfied),
        ("recycle-runner=true", "", Ignored("recycle-runner")),
        ("workload-isolation-type=oci", "", Ignored("workload-isolation-type")),
        ("container-image=docker://a", "", Refused),
        ("container-image=docker://a", "container-image=docker://A", Refused),
        ("container-image=none", "container-image=docker://a", Refused),
        ("container-image=", "container-image=docker://a", Refused),
        ("dockernetwork=off", "", Refused),
        ("dockernetwork=wifi", "", Refused),
        ("dockernetwork=host", "dockerNetwork=bridge", Refused),
        ("inputrootabsolutepath=/a", "", Refused),
        ("max-cores=1", "", Refused),
        ("dockeruser=root", "", Refused),
        ("arch=arm64", "", Refused),
        ("pool=gpu", "", Refused),
        ("pool=default", "Pool=gpu", Refused),
        ("env-overrides=A=1", "", Refused),
        ("workload-isolation-type=firecracker", "", Refused),
        ("gpu=1", "", Refused),
    ] {
        let own = own.split_whitespace().map(pair).map(|(name, value)| (name.into(), value.into()));
        let (name, value) = pair(header);
        assert_eq!(Override::of(name, value, &Vec::from_iter(own)), expected, "{header}");
    }
}

#[test]
fn redacts_secrets_and_nothing_else() {
    let secret = "container-registry-password=x env-overrides=A=x MY_API_KEY=x env-var:A=x \
                  container-image=docker://me:x/y@host/a@sha256:00 mirror=https://host/?sig=x";
    for (name, value) in secret.split_whitespace().map(pair) {
        assert_eq!(redacted(name, value), "<redacted>", "{name}");
    }
    let public = "Pool=gpu tool=node@20 container-image=docker://host:5000/a:1@sha256:00";
    for (name, value) in public.split_whitespace().map(pair) {
        assert_eq!(redacted(name, value), value);
    }
}

proptest! {
    #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

    #[test]
    fn accepted_properties_reserve_no_more_than_they_may_use(
        properties in prop::collection::vec(
            (
                // The first 26 names are those with the rules `Obey` and `Reserve`.
                prop::sample::select(rules().take(26).collect::<Vec<_>>())
                    .prop_map(|(name, _)| name.to_owned()),
                "[0-9]{1,6}m?|[0-9.]{1,22}(GB|Ti|s)?|\\PC{0,4}",
            ),
            0..4,
        )
    ) {
        match ActionOptions::parse(&properties) {
            Ok(options) => {
                let reserved = options.reservation();
                let Resources { millicpus, memory_bytes } = options.limit;
                prop_assert!(millicpus == 0 || reserved.millicpus <= millicpus);
                prop_assert!(memory_bytes == 0 || reserved.memory_bytes <= memory_bytes);
                prop_assert!(Some(reserved.memory_bytes) >= options.shared_memory_bytes);
            }
            Err(error) => prop_assert!(properties.iter().any(|(name, _)| name == error.name)),
        }
    }

    #[test]
    fn an_action_that_a_worker_satisfies_fits_there_alone(
        offers in prop::collection::vec("[0-9.]{1,20}|(/dev/[ab][+, ]{0,2}){1,4}|\\PC{0,4}", 1..3),
        asked in "[0-3](\\.[0-9]{1,4})?|[0-9]{1,20}",
    ) {
        let offered = || offers.iter().map(|value| ("resources:x", value.as_str()));
        let required = ("resource:X", asked.as_str());
        let inventory = counted::Inventory::of(offered());
        let claim = inventory.claim([required].into_iter());
        if is_satisfied(offered(), required) {
            prop_assert!(inventory.fits(&claim, [].iter()));
            prop_assert!(claim.values().next().copied() >= counted::requested_amount(required));
        }
    }

    #[test]
    fn an_accepted_header_changes_no_option_that_the_command_sees(
        mut properties in prop::collection::vec(
            (
                prop::sample::select(rules().map(|(name, _)| name.to_owned()).take(39).collect::<Vec<_>>()),
                "|[0-2]|on|off|true|none|docker://[ab]|/dev/a",
            ),
            1..4,
        )
    ) {
        let (name, value) = properties.remove(0);
        let seen = |options: ActionOptions| ActionOptions {
            estimate: Resources::default(),
            default_timeout: None,
            termination_grace: None,
            ..options
        };
        if Override::of(&name.to_lowercase(), &value, &properties) != Override::Refused
            && let Ok(own) = ActionOptions::parse(&properties)
            && let Ok(asked) = ActionOptions::parse(&overridden(&properties, &name, &value))
            // A repeated name has no one meaning.
            && properties.iter().filter(|(other, _)| *other == name).count() < 2
        {
            prop_assert_eq!(seen(asked), seen(own));
        }
    }
}

#[test]
fn a_mac_has_the_names_that_clients_use() {
    let is_satisfied = |name| satisfies(("OSFamily", "macos"), ("OSFamily", name));
    assert_eq!(["Darwin", "macOS", "osx", "linux"].map(is_satisfied), [true, true, true, false]);
}

#[test]
fn a_client_cannot_require_internal_properties() {
    let of_client = [UNIQUE_EXEC_ROOT, DEDICATED].into_iter();
    assert_eq!(requirement(of_client, &ActionOptions::default()).count(), 0);
}

#[test]
fn a_worker_with_containers_takes_the_properties_of_other_servers() {
    let is_taken = |text: &str, offered| {
        let options = parse(text).unwrap();
        let mut required = requirement(text.split(';').map(pair), &options)
            .filter(|(name, value)| routing(name, value) == Routing::Required);
        required.all(|it| is_satisfied([offered].into_iter(), it))
    };
    for text in [
        "init-dockerd=true;workload-isolation-type=firecracker;recycle-runner=true",
        "Init-Dockerd= True ;enable-dockerd-tcp=1",
        "dockerSiblingContainers=True",
        "dockerRuntime=sysbox-runc;dockerPrivileged=True",
    ] {
        assert!(parse(text).unwrap().uses_docker, "{text}");
        assert!(is_taken(text, CONTAINERS) && !is_taken(text, pair("a=b")), "{text}");
    }
    for text in ["dockerRuntime=runsc", "dockerPrivileged=True;init-dockerd=false"] {
        assert!(!parse(text).unwrap().uses_docker && !is_taken(text, CONTAINERS), "{text}");
    }
    assert!(is_taken("init-dockerd=true", pair("init-dockerd=true")));
}

#[test]
fn secrets_are_named_without_their_values() {
    assert!(parse("env-secrets= B, a_1 ,B,").unwrap().secret_names.iter().eq(["B", "a_1"]));
    assert_eq!(parse("env-secrets=False"), Ok(ActionOptions::default()));
    let error = parse("env-secrets=TOKEN=hunter2").unwrap_err().to_string();
    assert!(error.contains("without values") && !error.contains("hunter2"), "{error}");
}

#[test]
fn bazels_hints_grant_nothing_and_their_refusal_says_what_to_write() {
    for (name, value, expected) in [
        ("cpu", "4", "resources:cpu="),
        ("cpu:4", "", "resources:cpu="),
        ("requires-network", "", "network=bridge"),
        ("no-sandbox", "1", "tags"),
        ("no-cache", "", "tags"),
    ] {
        assert!(advice(name, value).is_some_and(|it| it.contains(expected)), "{name}");
        let options = ActionOptions::parse(&[(name.into(), value.into())]);
        assert_eq!(options, Ok(ActionOptions::default()));
    }
    assert_eq!(advice("cpu", "skylake"), None);
}
