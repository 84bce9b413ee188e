//! Builds the `/metrics` page of a daemon or a gateway, in Prometheus' text format.
//!
//! There is no global registry of metrics. Each program keeps its counters in its own data
//! structures, and copies them into a new page for each scrape. The `prometheus` crate encodes the
//! page, and escapes label values and help texts.

use procfs_core::FromRead;
use procfs_core::process::StatM;
use prometheus::TextEncoder;
use prometheus::proto::{Bucket, Counter, Gauge, Histogram, LabelPair, Metric, MetricFamily, MetricType};

/// One scrape's metrics. Metrics, samples and labels keep the order in which they are added.
///
/// [`gauge`](Self::gauge) and [`counter`](Self::counter) start a metric. [`value`](Self::value) and
/// [`labelled`](Self::labelled) add samples to the metric that was started last.
#[derive(Debug, Default)]
pub struct MetricsPage {
    families: Vec<MetricFamily>,
}

impl MetricsPage {
    /// The `Content-Type` of the encoded page.
    pub const CONTENT_TYPE: &'static str = prometheus::TEXT_FORMAT;

    /// Starts a gauge: a metric whose value can rise and fall.
    pub fn gauge(&mut self, name: &str, help: &str) -> &mut Self {
        self.start(name, help, MetricType::GAUGE)
    }

    /// Starts a counter: a metric whose value only rises.
    pub fn counter(&mut self, name: &str, help: &str) -> &mut Self {
        self.start(name, help, MetricType::COUNTER)
    }

    /// Adds a sample without labels.
    ///
    /// # Panics
    /// If the metric that was started last is not a gauge or a counter.
    pub fn value(&mut self, value: f64) {
        self.labelled::<&str>([], value);
    }

    /// Adds a sample with these label names and values.
    ///
    /// # Panics
    /// If the metric that was started last is not a gauge or a counter.
    pub fn labelled<V: ToString>(&mut self, labels: impl IntoIterator<Item = (&'static str, V)>, value: f64) {
        let mut sample = sample(labels);
        match self.families.last().map(MetricFamily::get_field_type) {
            Some(MetricType::GAUGE) => {
                let mut gauge = Gauge::default();
                gauge.set_value(value);
                sample.set_gauge(gauge);
            }
            Some(MetricType::COUNTER) => {
                let mut counter = Counter::default();
                counter.set_value(value);
                sample.set_counter(counter);
            }
            other => panic!("a sample must follow a gauge or a counter, not {other:?}"),
        }
        self.push(sample);
    }

    /// Adds a complete histogram without labels. Each bucket is an upper bound and the cumulative
    /// count up to that bound. The `+Inf` bucket is added automatically, with the value `count`.
    pub fn histogram(
        &mut self,
        name: &str,
        help: &str,
        buckets: impl IntoIterator<Item = (f64, u64)>,
        sum: f64,
        count: u64,
    ) {
        self.histograms(name, help).distribution::<&str>([], buckets, sum, count);
    }

    /// Starts a histogram metric, whose samples are added with
    /// [`distribution`](Self::distribution).
    pub fn histograms(&mut self, name: &str, help: &str) -> &mut Self {
        self.start(name, help, MetricType::HISTOGRAM)
    }

    /// Adds a histogram with these labels. The other arguments are those of
    /// [`histogram`](Self::histogram).
    ///
    /// # Panics
    /// If no metric was started.
    pub fn distribution<V: ToString>(
        &mut self,
        labels: impl IntoIterator<Item = (&'static str, V)>,
        buckets: impl IntoIterator<Item = (f64, u64)>,
        sum: f64,
        count: u64,
    ) {
        let buckets = buckets.into_iter().map(|(upper_bound, cumulative_count)| {
            let mut bucket = Bucket::default();
            bucket.set_upper_bound(upper_bound);
            bucket.set_cumulative_count(cumulative_count);
            bucket
        });

        let (mut histogram, mut sample) = (Histogram::default(), sample(labels));
        histogram.set_bucket(buckets.collect());
        histogram.set_sample_sum(sum);
        histogram.set_sample_count(count);
        sample.set_histogram(histogram);
        self.push(sample);
    }

    /// Adds the standard `process_*` metrics of this process, which has run for `uptime`.
    #[cfg(unix)]
    pub fn process(&mut self, uptime: std::time::Duration) {
        use std::sync::OnceLock;
        use std::time::{SystemTime, UNIX_EPOCH};

        use rustix::process::{Resource, getrlimit};
        use rustix::time::{ClockId, clock_gettime};

        // The start time is computed only once, because alerts treat any change in it as a restart.
        static STARTED: OnceLock<SystemTime> = OnceLock::new();
        let started = STARTED.get_or_init(|| SystemTime::now() - uptime);
        let started = started.duration_since(UNIX_EPOCH).unwrap_or_default().as_secs_f64();

        let cpu = clock_gettime(ClockId::ProcessCPUTime);
        let cpu = cpu.tv_sec as f64 + cpu.tv_nsec as f64 / 1e9;
        let memory = StatM::from_file("/proc/self/statm").ok();
        let bytes = |pages: Option<u64>| (pages.unwrap_or(0) * rustix::param::page_size() as u64) as f64;
        let files = std::fs::read_dir("/proc/self/fd").map_or(0, Iterator::count);
        let max_files = getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX);

        self.gauge(
            "process_start_time_seconds",
            "Start time of the process, in seconds since the Unix epoch",
        )
        .value(started);
        self.counter("process_cpu_seconds_total", "CPU time used by the process, in seconds").value(cpu);
        self.gauge("process_resident_memory_bytes", "Resident memory of the process, in bytes")
            .value(bytes(memory.map(|it| it.resident)));
        self.gauge("process_virtual_memory_bytes", "Virtual memory of the process, in bytes")
            .value(bytes(memory.map(|it| it.size)));
        self.gauge("process_open_fds", "Number of open file descriptors, including connections")
            .value(files as f64);
        self.gauge("process_max_fds", "Maximum number of open file descriptors").value(max_files as f64);
    }

    /// Adds all samples of `other` to this page. If `node` is given, each added sample gets it as
    /// its `node` label, unless the sample already has that label.
    pub fn merge(&mut self, other: MetricsPage, node: Option<&str>) {
        for mut family in other.families {
            for metric in family.mut_metric() {
                let mut labels = metric.take_label();
                if labels.iter().all(|label| label.name() != "node") {
                    labels.extend(sample(node.map(|node| ("node", node))).take_label());
                }
                metric.set_label(labels);
            }
            match self.families.iter_mut().find(|known| known.name() == family.name()) {
                Some(known) => known.mut_metric().append(family.mut_metric()),
                None => self.families.push(family),
            }
        }
    }

    /// The text of the page. A gauge or counter without samples has only its `HELP` and `TYPE`
    /// lines, and a histogram without samples is left out.
    ///
    /// # Panics
    /// If a metric has an empty name.
    pub fn encode(self) -> String {
        let mut text = String::new();
        for mut family in self.families {
            // The encoder rejects a metric without samples. Add a dummy sample, and remove its line
            // after encoding.
            let is_empty = family.get_metric().is_empty();
            if is_empty && family.get_field_type() == MetricType::HISTOGRAM {
                continue;
            }
            if is_empty {
                family.mut_metric().push(Metric::default());
            }
            TextEncoder::new().encode_utf8(&[family], &mut text).expect("each metric has a name");
            if is_empty {
                text.truncate(text.trim_end().rfind('\n').map_or(0, |newline| newline + 1));
            }
        }
        text
    }

    fn start(&mut self, name: &str, help: &str, kind: MetricType) -> &mut Self {
        let mut family = MetricFamily::default();
        family.set_name(name.into());
        family.set_help(help.into());
        family.set_field_type(kind);
        self.families.push(family);
        self
    }

    fn push(&mut self, sample: Metric) {
        self.families.last_mut().expect("a metric was started").mut_metric().push(sample);
    }
}

/// A sample with these label names and values, and no value yet.
fn sample<V: ToString>(labels: impl IntoIterator<Item = (&'static str, V)>) -> Metric {
    let labels = labels.into_iter().map(|(name, value)| {
        let mut label = LabelPair::default();
        label.set_name(name.into());
        label.set_value(value.to_string());
        label
    });
    Metric::from_label(labels.collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn labels_and_help_have_only_the_escapes_of_the_text_format() {
        let (mut page, text) = (MetricsPage::default(), "\"Jörg's\" a\\b\nc");
        page.gauge("info", text).labelled([("node", "a1"), ("cluster", text)], 1.0);
        let expected = r#"# HELP info "Jörg's" a\\b\nc
# TYPE info gauge
info{node="a1",cluster="\"Jörg's\" a\\b\nc"} 1
"#;
        assert_eq!(page.encode(), expected);
    }

    #[test]
    fn numbers_are_plain_decimals_and_empty_metrics_keep_their_help_and_type() {
        let mut page = MetricsPage::default();
        page.gauge("empty", "None");
        page.counter("bytes_total", "Bytes").value((1_u64 << 53) as f64);
        page.histogram("wait_seconds", "Waits", [(0.000_064, 1)], 2.5, 3);
        let expected = r#"# HELP empty None
# TYPE empty gauge
# HELP bytes_total Bytes
# TYPE bytes_total counter
bytes_total 9007199254740992
# HELP wait_seconds Waits
# TYPE wait_seconds histogram
wait_seconds_bucket{le="0.000064"} 1
wait_seconds_bucket{le="+Inf"} 3
wait_seconds_sum 2.5
wait_seconds_count 3
"#;
        assert_eq!(page.encode(), expected);
        assert_eq!(MetricsPage::CONTENT_TYPE, "text/plain; version=0.0.4");
    }
}
