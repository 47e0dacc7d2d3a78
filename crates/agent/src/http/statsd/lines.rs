//! Encodes metrics as StatsD or DogStatsD lines and packs them into datagrams.

use std::fmt::Write as _;

use super::metrics::{Key, MetricBatch, Subject};
use crate::config::{StatsdConfig, StatsdFormat};

/// The largest payload that common receivers accept and that networks carry without fragmentation.
const MAX_DATAGRAM: usize = 1_432;

/// Encodes `batch` with one line per metric. The StatsD type is `g` for a gauge and `c` for a counter.
pub(super) fn datagrams(config: &StatsdConfig, node: &str, batch: &MetricBatch) -> Vec<String> {
    let gauges = batch.gauges.iter().map(|metric| (metric, 'g'));
    let counters = batch.counters.iter().map(|metric| (metric, 'c'));
    let mut datagrams: Vec<String> = Vec::new();
    for ((key, value), kind) in gauges.chain(counters) {
        let line = match config.format {
            StatsdFormat::Statsd => plain_line(config, node, key, *value, kind),
            StatsdFormat::Dogstatsd => tagged_line(config, node, key, *value, kind),
        };
        match datagrams.last_mut() {
            Some(last) if last.len() + 1 + line.len() <= MAX_DATAGRAM => {
                last.push('\n');
                last.push_str(&line);
            }
            _ => datagrams.push(line),
        }
    }
    datagrams
}

/// Formats a StatsD line. StatsD has no tags, so the metric name includes the frontend, backend or server.
fn plain_line(config: &StatsdConfig, node: &str, key: &Key, value: u64, kind: char) -> String {
    let (subject, name) = key;
    let (prefix, node) = (
        sanitize(&config.prefix, Dots::Keep),
        sanitize(node, Dots::Replace),
    );
    let scope = match subject {
        Subject::Process => String::new(),
        Subject::Frontend(frontend) => format!(".frontend.{}", sanitize(frontend, Dots::Replace)),
        Subject::Backend(backend) => format!(".backend.{}", sanitize(backend, Dots::Replace)),
        Subject::Server { backend, name } => {
            format!(
                ".server.{}.{}",
                sanitize(backend, Dots::Replace),
                sanitize(name, Dots::Replace)
            )
        }
    };
    format!("{prefix}.{node}{scope}.{name}:{value}|{kind}")
}

/// Formats a DogStatsD line. Tags identify the frontend, backend or server.
fn tagged_line(config: &StatsdConfig, node: &str, key: &Key, value: u64, kind: char) -> String {
    let (subject, name) = key;
    let (scope, tags) = match subject {
        Subject::Process => ("", String::new()),
        Subject::Frontend(frontend) => (
            ".frontend",
            format!(",frontend:{}", sanitize(frontend, Dots::Keep)),
        ),
        Subject::Backend(backend) => (
            ".backend",
            format!(",backend:{}", sanitize(backend, Dots::Keep)),
        ),
        Subject::Server { backend, name } => {
            let (backend, name) = (sanitize(backend, Dots::Keep), sanitize(name, Dots::Keep));
            (".server", format!(",backend:{backend},name:{name}"))
        }
    };
    let (prefix, node) = (
        sanitize(&config.prefix, Dots::Keep),
        sanitize(node, Dots::Keep),
    );
    let mut line = format!("{prefix}{scope}.{name}:{value}|{kind}|#node:{node}{tags}");
    for (tag, value) in &config.tags {
        // Writing to a `String` cannot fail.
        let _ = write!(
            line,
            ",{}:{}",
            sanitize(tag, Dots::Replace),
            sanitize(value, Dots::Keep)
        );
    }
    line
}

#[derive(Clone, Copy)]
enum Dots {
    Keep,
    Replace,
}

/// Replaces unsafe characters with `_`. Use `Dots::Replace` inside a StatsD name, where a dot starts a hierarchy level.
fn sanitize(text: &str, dots: Dots) -> String {
    let allow_dots = matches!(dots, Dots::Keep);
    let is_safe =
        |c: char| c.is_ascii_alphanumeric() || "-_".contains(c) || (allow_dots && c == '.');
    text.chars()
        .map(|c| if is_safe(c) { c } else { '_' })
        .collect()
}

#[cfg(test)]
mod tests {
    use hafleet_model::spec::TimeSpan;
    use std::collections::BTreeMap;

    use super::*;

    fn encode(format: StatsdFormat, batch: &MetricBatch) -> Vec<String> {
        let config = StatsdConfig {
            receivers: Vec::new(),
            format,
            interval: TimeSpan::from_secs(10),
            prefix: "hafleet".into(),
            tags: BTreeMap::from([("env".into(), "a,b".into())]),
        };
        let datagrams = datagrams(&config, "lb1", batch);
        assert!(datagrams.iter().all(|sent| sent.len() <= MAX_DATAGRAM));
        datagrams
    }

    fn server_up_gauge(name: &str) -> (Key, u64) {
        let server = Subject::Server {
            backend: "app".into(),
            name: name.into(),
        };
        ((server, "up"), 1)
    }

    #[test]
    fn statsd_uses_dotted_names_and_dogstatsd_uses_tags() {
        let batch = MetricBatch {
            gauges: [server_up_gauge("web1.example.com")].into(),
            counters: [((Subject::Frontend("web".into()), "sessions"), 40)].into(),
        };
        assert_eq!(
            encode(StatsdFormat::Statsd, &batch),
            [
                "hafleet.lb1.server.app.web1_example_com.up:1|g\nhafleet.lb1.frontend.web.sessions:40|c"
            ]
        );
        assert_eq!(
            encode(StatsdFormat::Dogstatsd, &batch),
            [
                "hafleet.server.up:1|g|#node:lb1,backend:app,name:web1.example.com,env:a_b\n\
              hafleet.frontend.sessions:40|c|#node:lb1,frontend:web,env:a_b"
            ]
        );
    }

    #[test]
    fn large_batch_is_split_into_datagrams() {
        let gauges = (100..300).map(|number| server_up_gauge(&format!("server{number}")));
        let batch = MetricBatch {
            gauges: gauges.collect(),
            ..MetricBatch::default()
        };
        let datagrams = encode(StatsdFormat::Statsd, &batch);
        assert_eq!(datagrams.len(), 6);
        assert_eq!(datagrams.join("\n").lines().count(), 200);
    }
}
