//! The load generator's output: a table line per workload, concurrency and server; ratios between
//! servers; and JSON.

use std::fmt::Write as _;
use std::time::Duration;

use serde_json::{Value, json};

use crate::driver::Measurement;
use crate::measure::{Memory, median};

/// The measurements of one workload at one concurrency on one server.
#[derive(Debug)]
pub(crate) struct Series {
    /// Name of the workload.
    pub(crate) name: String,
    pub(crate) concurrency: usize,
    /// Label of the server.
    pub(crate) server: String,
    /// One measurement for each of `--runs`, in order.
    pub(crate) runs: Vec<Measurement>,
}

/// The metrics of one measurement, or their medians over several. `None` means not measured.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Metrics {
    /// Successful calls per second.
    pub(crate) per_second: Option<f64>,
    /// Latencies in milliseconds.
    pub(crate) p50_ms: Option<f64>,
    pub(crate) p95_ms: Option<f64>,
    pub(crate) p99_ms: Option<f64>,
    /// CPU milliseconds per call of the server with its children, and of the server's process
    /// alone.
    pub(crate) cpu_ms: Option<f64>,
    pub(crate) own_cpu_ms: Option<f64>,
    /// CPU milliseconds per call of the `--through` node, of the `--also_pid` processes, and of
    /// both plus the server.
    pub(crate) through_ms: Option<f64>,
    pub(crate) also_ms: Option<f64>,
    pub(crate) all_ms: Option<f64>,
    /// CPU milliseconds per call of this program.
    pub(crate) client_ms: Option<f64>,
    /// Blob bytes per second.
    pub(crate) bytes_per_second: Option<f64>,
    /// Processors kept busy: by the server and its children, by this program, by anything else.
    pub(crate) server_busy: Option<f64>,
    pub(crate) client_busy: Option<f64>,
    pub(crate) other_busy: Option<f64>,
}

/// A metric's name and accessor.
type Metric = (&'static str, fn(&mut Metrics) -> &mut Option<f64>);
/// All metrics with their JSON keys.
const METRICS: [Metric; 14] = [
    ("calls_per_second", |metrics| &mut metrics.per_second),
    ("p50_ms", |metrics| &mut metrics.p50_ms),
    ("p95_ms", |metrics| &mut metrics.p95_ms),
    ("p99_ms", |metrics| &mut metrics.p99_ms),
    ("server_cpu_ms_per_call", |metrics| &mut metrics.cpu_ms),
    ("server_own_cpu_ms_per_call", |metrics| &mut metrics.own_cpu_ms),
    ("through_cpu_ms_per_call", |metrics| &mut metrics.through_ms),
    ("also_cpu_ms_per_call", |metrics| &mut metrics.also_ms),
    ("all_cpu_ms_per_call", |metrics| &mut metrics.all_ms),
    ("client_cpu_ms_per_call", |metrics| &mut metrics.client_ms),
    ("bytes_per_second", |metrics| &mut metrics.bytes_per_second),
    ("server_processors", |metrics| &mut metrics.server_busy),
    ("client_processors", |metrics| &mut metrics.client_busy),
    ("other_processors", |metrics| &mut metrics.other_busy),
];

impl Metrics {
    /// Computes the metrics of one measurement. CPU time is divided by successful calls only, so
    /// failures raise it.
    pub(crate) fn of(measurement: &Measurement) -> Self {
        let successful = measurement.latency.count();
        if successful == 0 {
            return Self::default();
        }
        let wall = measurement.wall.as_secs_f64();
        let share = |time: Duration| Some(time.as_secs_f64() / wall);
        let per_call = |time: Duration| Some(time.as_secs_f64() * 1e3 / successful as f64);
        let server = measurement.server.map(|used| used.total());
        let through = measurement.through.map(|used| used.total());
        let through_and_also = through.unwrap_or_default() + measurement.also.unwrap_or_default();
        let all = server.map(|server| server + through_and_also);
        let unrelated = all
            .map(|all| measurement.machine.saturating_sub(all).saturating_sub(measurement.client));
        Self {
            per_second: Some(successful as f64 / wall),
            p50_ms: measurement.latency.quantile_ms(0.50),
            p95_ms: measurement.latency.quantile_ms(0.95),
            p99_ms: measurement.latency.quantile_ms(0.99),
            cpu_ms: server.and_then(per_call),
            own_cpu_ms: measurement.server.and_then(|used| per_call(used.own)),
            through_ms: through.and_then(per_call),
            also_ms: measurement.also.and_then(per_call),
            all_ms: all.filter(|_| through.is_some()).and_then(per_call),
            client_ms: per_call(measurement.client),
            bytes_per_second: (measurement.bytes > 0).then(|| measurement.bytes as f64 / wall),
            server_busy: server.and_then(share),
            client_busy: share(measurement.client),
            other_busy: unrelated.and_then(share),
        }
    }

    /// The median of each metric over `runs`.
    pub(crate) fn medians(runs: &[Measurement]) -> Self {
        let all: Vec<Self> = runs.iter().map(Self::of).collect();
        let mut medians = Self::default();
        for (_, metric) in METRICS {
            *metric(&mut medians) =
                median(all.iter().filter_map(|measurement| *metric(&mut measurement.clone())));
        }
        medians
    }

    fn json(mut self) -> Value {
        METRICS
            .iter()
            .map(|(name, metric)| ((*name).to_owned(), json!(*metric(&mut self))))
            .collect()
    }
}

impl Series {
    /// Failures in all measurements.
    pub(crate) fn failures(&self) -> u64 {
        self.runs.iter().map(|measurement| measurement.failures.total()).sum()
    }

    /// One line of the table.
    pub(crate) fn line(&self) -> String {
        let metrics = Metrics::medians(&self.runs);
        let megabytes = metrics.bytes_per_second.map(|bytes| bytes / 1e6);
        let busy = [metrics.server_busy, metrics.client_busy, metrics.other_busy];
        let busy =
            busy.map(|busy| busy.map_or_else(|| "-".to_owned(), |busy| format!("{busy:.1}")));
        format!(
            "{:<22} {:>5} {:<8} {:>8} {:>8} {:>8} {:>8} {:>9} {:>9} {:>9} {:>7} {:>12} {:>6}",
            self.name,
            self.concurrency,
            self.server,
            number(metrics.per_second),
            number(metrics.p50_ms),
            number(metrics.p95_ms),
            number(metrics.p99_ms),
            number(metrics.cpu_ms),
            number(metrics.own_cpu_ms),
            number(metrics.client_ms),
            number(megabytes),
            busy.join("/"),
            self.failures(),
        )
    }

    /// Failures and notes to print below the table line.
    pub(crate) fn remarks(&self) -> Vec<String> {
        let mut all = crate::failure::FailureCounts::default();
        self.runs.iter().for_each(|measurement| all.merge(&measurement.failures));
        let failed = all
            .classes()
            .map(|(class, count, message)| format!("    {count} times {class}, first: {message}"));
        let notes: Vec<&str> =
            self.runs.iter().filter_map(|measurement| measurement.remark.as_deref()).collect();
        let notes = (!notes.is_empty()).then(|| format!("    {}", notes.join("; ")));
        failed.chain(notes).chain(self.other_cpu()).collect()
    }

    /// A line with the CPU time of other processes, if measured.
    fn other_cpu(&self) -> Option<String> {
        let metrics = Metrics::medians(&self.runs);
        let other_cpu =
            [("through", metrics.through_ms), ("also", metrics.also_ms), ("all", metrics.all_ms)];
        let known = other_cpu.iter().filter(|(_, ms)| ms.is_some());
        let known: Vec<_> = known.map(|(side, ms)| format!("{side} {}", number(*ms))).collect();
        (!known.is_empty()).then(|| format!("    CPU ms: {}", known.join(", ")))
    }

    fn json(&self) -> Value {
        let measurement = |measurement: &Measurement| {
            json!({
                "figures": Metrics::of(measurement).json(),
                "calls": measurement.latency.count(),
                "seconds": measurement.wall.as_secs_f64(),
                "bytes": measurement.bytes,
                "server_own_cpu_seconds": measurement.server.map(|used| used.own.as_secs_f64()),
                "server_children_cpu_seconds": measurement.server.map(|used| used.children.as_secs_f64()),
                "failures": measurement.failures.classes()
                    .map(|(class, count, first)| json!({"class": class, "count": count, "first": first}))
                    .collect::<Vec<_>>(),
                "remark": measurement.remark,
            })
        };
        json!({
            "workload": self.name,
            "concurrency": self.concurrency,
            "server": self.server,
            "medians": Metrics::medians(&self.runs).json(),
            "runs": self.runs.iter().map(measurement).collect::<Vec<_>>(),
        })
    }
}

/// The table header.
pub(crate) fn header() -> String {
    format!(
        "{:<22} {:>5} {:<8} {:>8} {:>8} {:>8} {:>8} {:>9} {:>9} {:>9} {:>7} {:>12} {:>6}\n\
         {:<22} {:>5} {:<8} {:>8} {:>8} {:>8} {:>8} {:>9} {:>9} {:>9} {:>7} {:>12} {:>6}",
        "workload",
        "at",
        "server",
        "calls",
        "p50",
        "p95",
        "p99",
        "server",
        "its own",
        "client",
        "MB",
        "busy: server/",
        "errors",
        "",
        "once",
        "",
        "/s",
        "ms",
        "ms",
        "ms",
        "CPU ms",
        "CPU ms",
        "CPU ms",
        "/s",
        "client/other",
        "",
    )
}

/// The measurements of two servers are compared in pairs. If the servers are equal, the chance that
/// this many pairs all favour the same one is 1 in 16.
const MIN_PAIRS: usize = 5;

/// Median and range of the ratio `first / second` over the pairs of measurements. A star means that
/// there are at least [`MIN_PAIRS`] pairs, and all favour the same server.
pub(crate) fn ratios(first: &Series, second: &Series) -> Option<String> {
    let mut line = format!("    {} / {}:", first.server, second.server);
    let mut known = false;
    const COMPARED: [Metric; 5] = [
        ("calls/s", |metrics| &mut metrics.per_second),
        ("p50", |metrics| &mut metrics.p50_ms),
        SERVER_CPU,
        ("through CPU", |metrics| &mut metrics.through_ms),
        ("all CPU", |metrics| &mut metrics.all_ms),
    ];
    for metric in COMPARED {
        let ratios = sorted_ratios(first, second, metric);
        let (Some(middle), Some(low), Some(high)) =
            (median(ratios.iter().copied()), ratios.first(), ratios.last())
        else {
            continue;
        };
        known = true;
        let is_consistent = ratios.len() >= MIN_PAIRS && (*high < 1.0 || *low > 1.0);
        let star = if is_consistent { "*" } else { "" };
        // Writing to a String cannot fail.
        let _ = write!(line, "  {} {middle:.2} ({low:.2} to {high:.2}){star}", metric.0);
    }
    known.then_some(line)
}

/// The geometric mean of the median CPU ratios of the first two servers, over all lines that have
/// one.
pub(crate) fn mean_ratio(all: &[Series]) -> Option<String> {
    let lines = all.chunk_by(|a, b| a.name == b.name && a.concurrency == b.concurrency);
    let logarithms: Vec<f64> = lines
        .filter_map(|line| match line {
            [first, second, ..] if second.server == "vs" => {
                median(sorted_ratios(first, second, SERVER_CPU))
            }
            _ => None,
        })
        .filter(|ratio| *ratio > 0.0)
        .map(f64::ln)
        .collect();
    let count = logarithms.len();
    let mean = (logarithms.iter().sum::<f64>() / count as f64).exp();
    (count > 0).then(|| {
        format!(
            "server CPU, server / vs: geometric mean {mean:.2} of {count} lines; \
             * marks a difference that all of at least {MIN_PAIRS} pairs show"
        )
    })
}

const SERVER_CPU: Metric = ("server CPU", |metrics| &mut metrics.cpu_ms);

fn sorted_ratios(first: &Series, second: &Series, (_, metric): Metric) -> Vec<f64> {
    let of_pair = |(one, two): (&Measurement, &Measurement)| {
        let one = (*metric(&mut Metrics::of(one)))?;
        let two = (*metric(&mut Metrics::of(two)))?;
        (two > 0.0).then_some(one / two)
    };
    let mut ratios: Vec<f64> = first.runs.iter().zip(&second.runs).filter_map(of_pair).collect();
    ratios.sort_by(f64::total_cmp);
    ratios
}

/// A line about the memory of a server.
pub(crate) fn memory_line(server: &str, memory: Memory) -> String {
    let mb = |bytes: u64| number(Some(bytes as f64 / 1e6));
    format!(
        "memory at the end, {server}: {} MB resident, {} MB at its peak, its children {} MB",
        mb(memory.resident),
        mb(memory.peak),
        mb(memory.descendants),
    )
}

/// All results as JSON.
pub(crate) fn json(series: &[Series], memory: &[(String, Memory)], skipped: &[String]) -> Value {
    json!({
        "workloads": series.iter().map(Series::json).collect::<Vec<_>>(),
        "memory": memory.iter().map(|(server, memory)| json!({
            "server": server,
            "resident_bytes": memory.resident,
            "peak_bytes": memory.peak,
            "descendants_bytes": memory.descendants,
        })).collect::<Vec<_>>(),
        "not_offered": skipped,
    })
}

/// A number with three significant digits, or a dash.
fn number(value: Option<f64>) -> String {
    match value {
        None => "-".to_owned(),
        Some(value) if value >= 100.0 => format!("{value:.0}"),
        Some(value) if value >= 10.0 => format!("{value:.1}"),
        Some(value) if value >= 1.0 => format!("{value:.2}"),
        Some(value) if value >= 0.1 => format!("{value:.3}"),
        Some(value) => format!("{value:.4}"),
    }
}

#[cfg(test)]
mod tests;
