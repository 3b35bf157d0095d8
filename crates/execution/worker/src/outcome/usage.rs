//! Encodes an action's resource usage for its result, and for the scheduler.

use std::collections::BTreeMap;

use bbb_reapi::proto::protobuf::Any;
use bbb_sandbox_api::{Exit, Usage};
use bbb_scheduler::Measurement;
use prost::Message as _;
use prost_types::{Struct, Value, value::Kind};

/// The well-known type that carries names and numbers: unlike a type of our own, every client and
/// tool can decode and print it.
const STRUCT: &str = "type.googleapis.com/google.protobuf.Struct";

/// The measurement from which the scheduler estimates later executions. The peak of a cgroup is
/// left out, because it counts cached files.
pub(crate) fn measurement(exit: &Exit) -> Measurement {
    let Usage { wall, user, system, max_rss_bytes, .. } = exit.usage;
    Measurement {
        has_passed: exit.has_passed(),
        run_time: wall,
        cpu: user + system,
        memory_bytes: max_rss_bytes,
    }
}

/// The `auxiliary_metadata` of a result: a `google.protobuf.Struct` with the numbers `user_cpu_ms`,
/// `system_cpu_ms`, `max_rss_bytes` (of the largest process), `peak_memory_bytes` (of all together,
/// where it was measured), `read_bytes` and `written_bytes` (block devices).
///
/// The `texts` that have a value are added:
/// - `source` is the file that the command compiled: a cache lookup reads no command, and has no
///   other way to learn it.
/// - `image` is the reference by digest of the image that it ran in.
/// - `persistent_worker` says whether one ran an action that asked for it, or why none did.
/// - `input_layer` is `used` if it ran below the layer of `--reuse` or `--lazy_inputs`.
/// - `input_times` is `distinct` unless all inputs had the same time.
/// - `sandbox_cache` is `shared` on a worker with that flag, or `empty` for a recheck, a probe or
///   a last attempt there.
/// - `causes` and `circumstances` are the [notes](crate::Note) of an action that has failed.
pub(crate) fn to_any(usage: &Usage, texts: &[(&str, Option<&str>)]) -> Any {
    let number = |name: &str, number: f64| {
        (name.to_owned(), Value { kind: Some(Kind::NumberValue(number)) })
    };
    let mut fields = BTreeMap::from([
        number("user_cpu_ms", usage.user.as_secs_f64() * 1e3),
        number("system_cpu_ms", usage.system.as_secs_f64() * 1e3),
        number("max_rss_bytes", usage.max_rss_bytes as f64),
        number("read_bytes", usage.read_bytes as f64),
        number("written_bytes", usage.written_bytes as f64),
    ]);
    fields.extend(usage.peak_memory_bytes.map(|bytes| number("peak_memory_bytes", bytes as f64)));
    fields.extend(
        texts.iter().filter_map(|(name, text)| Some(((*name).to_owned(), Value::from((*text)?)))),
    );
    Any { type_url: STRUCT.into(), value: Struct { fields }.encode_to_vec() }
}
