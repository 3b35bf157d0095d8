use proptest::prelude::*;
use serde_json::{Value, json};

use super::*;

fn descriptor(media_type: &str, size: u64) -> Value {
    json!({"mediaType": media_type, "digest": format!("sha256:{size:064x}"), "size": size})
}

fn image(layers: &[Value]) -> Value {
    json!({"schemaVersion": 2, "config": descriptor(CONFIG_TYPES[0], 1), "layers": layers})
}

fn parse(json: &Value) -> Result<Manifest, ManifestError> {
    Manifest::parse(json.to_string().as_bytes())
}

/// Returns the position of the chosen platform. An empty one stands for an entry without a
/// platform.
fn choose(platforms: &[&str], architecture: &str) -> Result<u64, ManifestError> {
    let entry = |(position, platform): (u64, &&str)| {
        let mut entry = descriptor("", position);
        if let [os, architecture, variant @ ..] = &platform.split('/').collect::<Vec<_>>()[..] {
            entry["platform"] =
                json!({"os": os, "architecture": architecture, "variant": variant.first()});
        }
        entry
    };
    let manifests: Vec<_> = (0..).zip(platforms).map(entry).collect();
    let Manifest::Index(index) = parse(&json!({"schemaVersion": 2, "manifests": manifests}))?
    else {
        panic!("not an index");
    };
    index.choose(architecture).map(|digest| digest.size_bytes())
}

fn environment(json: &Value) -> Result<Vec<(String, String)>, ManifestError> {
    parse_environment(json.to_string().as_bytes(), "amd64")
}

#[test]
fn chooses_linux_and_the_baseline_variant() {
    let platforms = ["", "windows/amd64", "linux/amd64/v3", "linux/amd64", "linux/arm64/v8"];
    assert_eq!(choose(&platforms, "amd64"), Ok(3));
    assert_eq!(choose(&platforms, "arm64"), Ok(4));
    assert_eq!(choose(&platforms, "riscv64"), Ok(0));
    assert_eq!(choose(&["linux/arm/v7", "linux/aarch64"], "arm64"), Ok(1));
}

#[test]
fn a_missing_platform_lists_the_others() {
    let error = choose(&["windows/amd64", "unknown/unknown", "linux/arm64/v8"], "amd64");
    let expected = "the image is for linux/arm64, windows/amd64, but the worker needs linux/amd64";
    assert_eq!(error.unwrap_err().to_string(), expected);
    assert!(choose(&[], "amd64").unwrap_err().to_string().contains("for no platform"));
}

#[test]
fn refusals_name_the_cause() {
    let layer = |media_type| image(&[descriptor(media_type, 1)]);
    let with_config = |config| json!({"schemaVersion": 2, "config": config, "layers": []});
    let mut sha512 = layer(LAYER_TYPES[0]);
    sha512["layers"][0]["digest"] = json!("sha512:00");
    let mut both = image(&[]);
    both["manifests"] = json!([]);
    let mut signature = with_config(descriptor("application/vnd.oci.empty.v1+json", 2));
    signature["artifactType"] = json!("a/signature\n");
    for (json, expected) in [
        (json!({"schemaVersion": 1, "fsLayers": []}), "schema 1"),
        (json!({"schemaVersion": 3}), "schemaVersion is 3"),
        (json!({"errors": []}), "manifest is malformed: missing field `schemaVersion`"),
        (both, "either manifests, or config and layers"),
        (
            with_config(descriptor("a/helm", 1)),
            "not a container image but an artifact of the type a/helm",
        ),
        (signature, "of the type a/signature\u{fffd}"),
        (with_config(descriptor(CONFIG_TYPES[1], 5 << 20)), "4194304 bytes of configuration"),
        (layer("application/vnd.docker.image.rootfs.foreign.diff.tar.gzip"), "foreign layers"),
        (layer("application/vnd.oci.image.layer.nondistributable.v1.tar"), "foreign layers"),
        (layer("application/vnd.oci.image.layer.v1.tar+gzip+encrypted"), "gzip+encrypted; only"),
        (sha512, "sha512:00; only SHA-256"),
        (image(&[descriptor(LAYER_TYPES[0], u64::MAX)]), "manifest is malformed"),
        (image(&vec![descriptor(LAYER_TYPES[0], 1); MAX_LAYERS + 1]), "more than 512 layers"),
    ] {
        let error = parse(&json).unwrap_err().to_string();
        assert!(error.contains(expected), "{expected}: {error}");
    }
}

#[test]
fn reads_the_entry_point_as_docker_does() {
    let read =
        |it: Value| parse_entrypoint(json!({"config": {"Entrypoint": it}}).to_string().as_bytes());
    assert_eq!(read(json!(["/start", "--"])).unwrap(), ["/start", "--"]);
    assert_eq!(read(json!("/start")).unwrap(), ["/start"]);
    for none in [json!(null), json!([]), json!([""])] {
        assert_eq!(read(none), Some(Vec::new()));
    }
    assert_eq!(read(json!([1])), None);
}

#[test]
fn reads_the_environment() {
    let env = json!({"config": {"Env": ["A=1", "B=x=y", "bare", "=z", "C=", "A=2"]}});
    let expected = [("B", "x=y"), ("C", ""), ("A", "2")].map(|(k, v)| (k.into(), v.into()));
    assert_eq!(environment(&env).unwrap(), expected);
    for empty in [json!({}), json!({"config": null, "os": ""}), json!({"config": {"Env": null}})] {
        assert_eq!(environment(&empty), Ok(Vec::new()));
    }
}

#[test]
fn refuses_unusable_configurations() {
    for (json, expected) in [
        (json!({"os": "windows", "architecture": "amd64"}), "is for windows/amd64"),
        (json!({"os": "linux", "architecture": "arm64"}), "is for linux/arm64"),
        (json!({"config": {"Env": ["A=\0"]}}), "NUL"),
        (json!({"config": {"Env": ["A".repeat(MAX_ENVIRONMENT_BYTES)]}}), "bytes in Env"),
        (json!({"config": {"Env": "A=1"}}), "configuration is malformed"),
    ] {
        let error = environment(&json).unwrap_err().to_string();
        assert!(error.contains(expected), "{expected}: {error}");
    }
}

proptest! {
    #[test]
    fn layers_keep_their_order(layers in prop::collection::vec((0..6_usize, 0..1_u64 << 40), 0..8)) {
        let json: Vec<_> = layers.iter().map(|(at, size)| descriptor(LAYER_TYPES[*at], *size)).collect();
        let Ok(Manifest::Image { layers: parsed, .. }) = parse(&image(&json)) else { panic!() };
        prop_assert!(parsed.iter().map(Digest::size_bytes).eq(layers.iter().map(|(_, size)| *size)));
    }

    #[test]
    fn damaged_manifests_give_short_printable_errors(at: prop::sample::Index, text in "\\PC{0,200}|[\\x00-\\x20]") {
        let mut body = image(&[descriptor(LAYER_TYPES[1], 7)]).to_string();
        body.insert_str(at.index(body.len()), &text);
        if let Err(error) = Manifest::parse(body.as_bytes()) {
            let error = error.to_string();
            prop_assert!(error.chars().count() < 250 && !error.contains(char::is_control), "{error}");
        }
    }
}
