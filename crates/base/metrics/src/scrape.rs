//! Builds the response to one Prometheus scrape of `/metrics`. Each component adds its own metrics.

use std::fmt::{self, Write as _};

use prometheus::{
    CounterVec, GaugeVec, Opts, TextEncoder,
    core::Collector,
    proto::{self, MetricType},
};

/// A page in the text format of Prometheus, version 0.0.4. Add each name once.
#[derive(Debug, Default)]
pub struct Scrape(String);

impl Scrape {
    /// Adds the series of a component's own counters or histograms.
    pub fn add(&mut self, metrics: &impl Collector) {
        metrics.collect().into_iter().for_each(|family| self.encode(family));
    }

    /// Adds a gauge without labels.
    pub fn gauge(&mut self, name: &'static str, help: &'static str, value: f64) {
        self.gauges(name, help, [], [([], value)]);
    }

    /// Adds a counter without labels.
    pub fn counter(&mut self, name: &'static str, help: &'static str, value: f64) {
        self.counters(name, help, [], [([], value)]);
    }

    /// Adds gauges with these label names. Samples with equal label values are summed.
    pub fn gauges<'a, const N: usize>(
        &mut self,
        name: &'static str,
        help: &'static str,
        labels: [&'static str; N],
        samples: impl IntoIterator<Item = ([&'a str; N], f64)>,
    ) {
        let gauges = GaugeVec::new(Opts::new(name, help), &labels).expect("the names are valid");
        for (values, value) in samples {
            gauges.with_label_values(&values).add(value);
        }
        self.add(&gauges);
    }

    /// Adds counters with these label names. Samples with equal label values are summed.
    pub fn counters<'a, const N: usize>(
        &mut self,
        name: &'static str,
        help: &'static str,
        labels: [&'static str; N],
        samples: impl IntoIterator<Item = ([&'a str; N], f64)>,
    ) {
        let counters =
            CounterVec::new(Opts::new(name, help), &labels).expect("the names are valid");
        for (values, value) in samples {
            counters.with_label_values(&values).inc_by(value);
        }
        self.add(&counters);
    }

    /// Adds a histogram without labels. `buckets` are upper bounds with cumulative counts.
    pub fn histogram(
        &mut self,
        name: &'static str,
        help: &'static str,
        buckets: impl IntoIterator<Item = (f64, u64)>,
        count: u64,
        sum: f64,
    ) {
        let bucket = |(bound, count)| {
            let mut bucket = proto::Bucket::default();
            bucket.set_upper_bound(bound);
            bucket.set_cumulative_count(count);
            bucket
        };
        let mut histogram = proto::Histogram::default();
        histogram.set_bucket(buckets.into_iter().map(bucket).collect());
        histogram.set_sample_count(count);
        histogram.set_sample_sum(sum);
        let mut metric = proto::Metric::default();
        metric.set_histogram(histogram);
        let mut family = proto::MetricFamily::default();
        family.set_name(name.to_owned());
        family.set_help(help.to_owned());
        family.set_field_type(MetricType::HISTOGRAM);
        family.set_metric(vec![metric]);
        self.encode(family);
    }

    fn encode(&mut self, mut family: proto::MetricFamily) {
        if family.get_metric().is_empty() {
            // The encoder refuses a family without series. Its description is still worth showing.
            let name = family.name();
            let kind = format!("{:?}", family.get_field_type()).to_lowercase();
            let _ = writeln!(self.0, "# HELP {name} {}\n# TYPE {name} {kind}", family.help());
            return;
        }
        family.mut_metric().sort_by(|one, other| one.get_label().cmp(other.get_label()));
        // The encoder fails only without a name or without series.
        let _ = TextEncoder.encode_utf8(&[family], &mut self.0);
    }
}

impl fmt::Display for Scrape {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn escapes_labels_sums_equal_series_and_describes_empty_families() {
        let mut scrape = Scrape::default();
        scrape.gauges("a", "A.", ["pool"], [(["x\"\n"], 1.0), (["x\"\n"], 2.0), ([""], 0.5)]);
        scrape.add(&crate::counters("b_total", "B.", &["reason"]));
        scrape.histogram("c_seconds", "C.", [(1.0, 2)], 3, 4.5);
        let expected = r#"# HELP a A.
# TYPE a gauge
a{pool=""} 0.5
a{pool="x\"\n"} 3
# HELP b_total B.
# TYPE b_total counter
# HELP c_seconds C.
# TYPE c_seconds histogram
c_seconds_bucket{le="1"} 2
c_seconds_bucket{le="+Inf"} 3
c_seconds_sum 4.5
c_seconds_count 3
"#;
        assert_eq!(scrape.to_string(), expected);
    }
}
