//! Names in `exec_properties` that a local Bazel build accepts. They are matched like any unknown
//! property, because workers may have them as labels. Only the refusal differs.

/// Tags that Bazel obeys by itself, or that mean nothing to a remote action.
const TAGS: [&str; 10] = [
    "exclusive",
    "exclusive-if-local",
    "external",
    "no-cache",
    "no-local",
    "no-remote",
    "no-remote-cache",
    "no-remote-cache-upload",
    "no-remote-exec",
    "no-sandbox",
];

/// What to write instead: the rest of a sentence that starts with the name.
pub(crate) fn advice(name: &str, value: &str) -> Option<&'static str> {
    let cpus = if name == "cpu" { Some(value) } else { name.strip_prefix("cpu:") };
    match name {
        _ if cpus.is_some_and(|it| it.trim().parse::<f64>().is_ok()) => {
            Some("is only a label here; to reserve CPUs, write resources:cpu=NUMBER instead")
        }
        "requires-network" => {
            Some("is for Bazel: move it to the target's tags, and add the property network=bridge")
        }
        "requires-fakeroot" => Some(
            "is for Bazel: move it to the target's tags, and add the property dockerRunAsRoot=true",
        ),
        _ => TAGS.contains(&name).then_some("is for Bazel: move it to the target's tags"),
    }
}
