//! Encodes metrics in the Prometheus text format 0.0.4 or OpenMetrics 1.0. A *family* is a metric name with all its
//! samples. The formats differ in the family names of counters and in the final `# EOF` line.

use std::collections::BTreeMap;
use std::fmt::{Display, Write as _};

use http::{HeaderMap, header};

use super::catalog::Metric;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Format {
    Text,
    OpenMetrics,
}

impl Format {
    pub(crate) fn negotiate(headers: &HeaderMap) -> Self {
        let accepted = headers.get_all(header::ACCEPT).iter();
        let mut accepted = accepted.filter_map(|value| value.to_str().ok());
        match accepted.any(|value| value.contains("application/openmetrics-text")) {
            true => Self::OpenMetrics,
            false => Self::Text,
        }
    }

    pub(crate) fn content_type(self) -> &'static str {
        match self {
            Self::Text => "text/plain; version=0.0.4; charset=utf-8",
            Self::OpenMetrics => "application/openmetrics-text; version=1.0.0; charset=utf-8",
        }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum MetricType {
    /// A value that only increases until a restart. Its name ends in `_total`.
    Counter,
    Gauge,
    Histogram,
    Unknown,
}

#[derive(Debug, Clone, Default)]
pub(crate) struct FamilyFilter {
    /// The rule for each explicitly named family: `true` to include it, `false` to exclude it.
    rules: BTreeMap<String, bool>,
    /// Whether families without a rule are excluded.
    is_allow_list: bool,
}

impl FamilyFilter {
    /// Adds a rule: `NAME` includes a family, and `-NAME` excludes it. Once any rule includes a family, all families
    /// without a rule are excluded.
    pub(crate) fn add_rule(&mut self, name: &str) {
        let (name, is_included) = match name.strip_prefix('-') {
            Some(name) => (name, false),
            None => (name, true),
        };
        if !name.is_empty() {
            self.is_allow_list |= is_included;
            self.rules.insert(name.to_owned(), is_included);
        }
    }

    pub(crate) fn includes(&self, name: &str) -> bool {
        self.rules.get(name).copied().unwrap_or(!self.is_allow_list)
    }
}

/// The size of a response chunk in bytes. With thousands of servers, a response has several megabytes. The response is
/// built in chunks, because the allocator would not return the memory of a single large buffer to the OS.
const CHUNK_SIZE: usize = 64 * 1024;
/// A chunk counts as full when it has fewer than this many free bytes.
const CHUNK_HEADROOM: usize = CHUNK_SIZE / 16;

/// A metrics response under construction. The samples of a family must be written consecutively.
pub(crate) struct Exposition {
    format: Format,
    /// The encoded labels that every sample has.
    shared_labels: String,
    full_chunks: Vec<String>,
    current_chunk: String,
    /// The name of the current family's samples, including any `_total` suffix.
    sample_name: String,
    /// The label names that `catalog` defines for the current family. `None` if the family is an HAProxy metric,
    /// because `catalog` lists only the agent's own metrics.
    label_names: Option<&'static [&'static str]>,
    filter: FamilyFilter,
    /// Whether the current family passes the filter. If not, its samples are discarded.
    is_included: bool,
}

/// Pre-encoded labels, for reuse across many samples.
#[derive(Debug, Clone)]
pub(crate) struct Labels(String);

impl Exposition {
    /// Creates an empty response. `labels` are added to every sample.
    pub(crate) fn new(format: Format, labels: &[(&str, String)]) -> Self {
        let mut encoded = String::new();
        for (name, value) in labels {
            push_label(&mut encoded, name, value);
        }
        Self {
            format,
            shared_labels: encoded,
            full_chunks: Vec::new(),
            current_chunk: String::with_capacity(CHUNK_SIZE),
            sample_name: String::new(),
            label_names: None,
            filter: FamilyFilter::default(),
            is_included: true,
        }
    }

    pub(crate) fn set_filter(&mut self, filter: FamilyFilter) {
        self.filter = filter;
    }

    /// Starts the family of one of the agent's own metrics.
    pub(crate) fn metric(&mut self, metric: &Metric) -> &mut Self {
        self.family(metric.name, metric.kind, metric.help);
        self.label_names = Some(metric.labels);
        self
    }

    /// Starts a family, and ends the previous family.
    pub(crate) fn family(&mut self, name: &str, kind: MetricType, help: &str) -> &mut Self {
        self.label_names = None;
        self.is_included = self.filter.includes(name);
        if !self.is_included {
            return self;
        }
        let family_name = match (self.format, kind) {
            (Format::OpenMetrics, MetricType::Counter) => {
                name.strip_suffix("_total").unwrap_or(name)
            }
            _ => name,
        };
        let kind = match kind {
            MetricType::Counter => "counter",
            MetricType::Gauge => "gauge",
            MetricType::Histogram => "histogram",
            MetricType::Unknown if self.format == Format::OpenMetrics => "unknown",
            MetricType::Unknown => "untyped",
        };
        // Writing to a `String` cannot fail.
        let _ = writeln!(
            self.current_chunk,
            "# HELP {family_name} {help}\n# TYPE {family_name} {kind}"
        );
        name.clone_into(&mut self.sample_name);
        self
    }

    /// Encodes the shared labels followed by `labels`.
    pub(crate) fn labels(&self, labels: &[(&str, &str)]) -> Labels {
        let mut encoded = self.shared_labels.clone();
        for (name, value) in labels {
            push_label(&mut encoded, name, value);
        }
        Labels(encoded)
    }

    /// Writes a sample of the current family. If [`Self::metric`] started the family, `labels` must have exactly the
    /// metric's label names, in the same order.
    pub(crate) fn sample(&mut self, labels: &[(&str, &str)], value: impl Display) -> &mut Self {
        let names = labels.iter().map(|(name, _)| name);
        debug_assert!(self.label_names.is_none_or(|expected| names.eq(expected)));
        let labels = self.labels(labels);
        self.sample_with(&labels, &[], &value.to_string())
    }

    /// Like [`Self::sample`], but takes pre-encoded `labels`, followed by the `extra` labels of this sample.
    pub(crate) fn sample_with(
        &mut self,
        labels: &Labels,
        extra: &[(&str, &str)],
        formatted_value: &str,
    ) -> &mut Self {
        if !self.is_included {
            return self;
        }
        // Start a new chunk early, so that this sample fits without a reallocation.
        if self.current_chunk.len() > CHUNK_SIZE - CHUNK_HEADROOM {
            let chunk =
                std::mem::replace(&mut self.current_chunk, String::with_capacity(CHUNK_SIZE));
            self.full_chunks.push(chunk);
        }
        self.current_chunk.push_str(&self.sample_name);
        self.current_chunk.push('{');
        self.current_chunk.push_str(&labels.0);
        for (name, value) in extra {
            push_label(&mut self.current_chunk, name, value);
        }
        self.current_chunk.push_str("} ");
        self.current_chunk.push_str(formatted_value);
        self.current_chunk.push('\n');
        self
    }

    /// Writes one histogram of the current family. `buckets` has each finite upper bound with its cumulative count.
    pub(crate) fn histogram(
        &mut self,
        labels: &[(&str, &str)],
        buckets: impl Iterator<Item = (f64, u64)>,
        (count, sum): (u64, f64),
    ) {
        let (labels, family) = (self.labels(labels), self.sample_name.clone());
        self.sample_name = format!("{family}_bucket");
        // `Debug` gives the canonical form of OpenMetrics, such as `1.0`.
        let buckets = buckets.map(|(bound, count)| (format!("{bound:?}"), count));
        for (bound, count) in buckets.chain([("+Inf".to_owned(), count)]) {
            self.sample_with(&labels, &[("le", &bound)], &count.to_string());
        }
        for (suffix, value) in [("count", count.to_string()), ("sum", sum.to_string())] {
            self.sample_name = format!("{family}_{suffix}");
            self.sample_with(&labels, &[], &value);
        }
        self.sample_name = family;
    }

    pub(crate) fn finish(mut self) -> Vec<String> {
        if self.format == Format::OpenMetrics {
            self.current_chunk.push_str("# EOF\n");
        }
        self.full_chunks.push(self.current_chunk);
        self.full_chunks
    }
}

/// Appends `name="value"` to the labels at the end of `text`, escaping the value.
fn push_label(text: &mut String, name: &str, value: &str) {
    let follows_another_label = text.ends_with('"');
    if follows_another_label {
        text.push(',');
    }
    text.push_str(name);
    text.push_str("=\"");
    if !value.contains(['\\', '"', '\n']) {
        text.push_str(value);
    } else {
        for c in value.chars() {
            match c {
                '\\' => text.push_str("\\\\"),
                '"' => text.push_str("\\\""),
                '\n' => text.push_str("\\n"),
                c => text.push(c),
            }
        }
    }
    text.push('"');
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Encodes a counter whose label needs escaping, and a gauge.
    fn page(format: Format) -> String {
        let mut page = Exposition::new(format, &[("node", "lb1".to_owned())]);
        page.family("hafleet_applies_total", MetricType::Counter, "Changes.")
            .sample(&[("change", "a \"b\"\\\n")], 3);
        page.family("hafleet_term", MetricType::Gauge, "The term.")
            .sample(&[], 4);
        page.finish().concat()
    }

    #[test]
    fn formats_differ_in_counter_family_name_and_eof_line() {
        let text = page(Format::Text);
        let expected = "# HELP hafleet_applies_total Changes.\n# TYPE hafleet_applies_total counter\n\
            hafleet_applies_total{node=\"lb1\",change=\"a \\\"b\\\"\\\\\\n\"} 3\n\
            # HELP hafleet_term The term.\n# TYPE hafleet_term gauge\nhafleet_term{node=\"lb1\"} 4\n";
        assert_eq!(text, expected);
        let open_metrics = page(Format::OpenMetrics);
        assert!(
            open_metrics.contains("# TYPE hafleet_applies counter\n"),
            "{open_metrics}"
        );
        assert!(
            open_metrics.contains("\nhafleet_applies_total{"),
            "{open_metrics}"
        );
        assert!(open_metrics.ends_with("\n# EOF\n"), "{open_metrics}");
    }
}
