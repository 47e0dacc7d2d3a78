//! Exports traces to an OpenTelemetry collector, using OTLP over gRPC. A trace follows one revision of the spec: the
//! leader's write is the root span, and each node adds a child span when it applies the revision.

use std::collections::VecDeque;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use hafleet_api::v1;
use hafleet_api::v1::trace_part::Work;
use hafleet_cluster::Cluster;
use hafleet_model::{Digest, FleetName, NodeId, with_causes};
use hafleet_state::{Activation, Outcome, Reconcile, Schedule, TraceRecord, step_start_time};
use opentelemetry_proto::tonic::collector::trace::v1::ExportTraceServiceRequest;
use opentelemetry_proto::tonic::collector::trace::v1::trace_service_client::TraceServiceClient;
use opentelemetry_proto::tonic::common::v1::any_value::Value;
use opentelemetry_proto::tonic::common::v1::{AnyValue, InstrumentationScope, KeyValue};
use opentelemetry_proto::tonic::resource::v1::Resource;
use opentelemetry_proto::tonic::trace::v1::span::SpanKind;
use opentelemetry_proto::tonic::trace::v1::status::StatusCode;
use opentelemetry_proto::tonic::trace::v1::{ResourceSpans, ScopeSpans, Span, Status};
use tokio::sync::mpsc;
use tonic::transport::{Certificate, Channel, ClientTlsConfig, Endpoint};

use crate::config::TracesConfig;

/// The timeout for connecting to the collector, and for each export.
const EXPORT_TIMEOUT: Duration = Duration::from_secs(5);
/// The maximum number of records to buffer while the collector is unavailable. The oldest are dropped first.
const MAX_UNSENT: usize = 1_000;
const SPAN_ID_HEX_DIGITS: usize = 16;
/// New traces wake the loop, so the hourly interval is only a fallback. Failed exports are retried with backoff.
pub(crate) const SCHEDULE: Schedule = Schedule::every_ms(3_600_000).backoff_ms(2_000, 60_000);

pub(crate) struct OtlpLoop {
    config: TracesConfig,
    resource: Resource,
    cluster: Cluster,
    receiver: mpsc::Receiver<TraceRecord>,
    unsent: VecDeque<TraceRecord>,
}

impl OtlpLoop {
    pub(crate) fn new(
        config: TracesConfig,
        (fleet, node): (&FleetName, &NodeId),
        cluster: Cluster,
        receiver: mpsc::Receiver<TraceRecord>,
    ) -> Self {
        Self {
            config,
            resource: Resource {
                attributes: vec![
                    string_attribute("service.name", "hafleet"),
                    string_attribute("service.version", env!("CARGO_PKG_VERSION")),
                    string_attribute("service.instance.id", node.as_str()),
                    string_attribute("host.name", node.as_str()),
                    string_attribute("hafleet.fleet", fleet.as_str()),
                ],
                ..Resource::default()
            },
            cluster,
            receiver,
            unsent: VecDeque::new(),
        }
    }

    fn enqueue(&mut self, record: TraceRecord) {
        if self.unsent.len() >= MAX_UNSENT {
            self.unsent.pop_front();
        }
        self.unsent.push_back(record);
    }

    fn channel(&self) -> Result<Channel, String> {
        let url = &self.config.otlp;
        let describe = |error: tonic::transport::Error| with_causes(&error);
        let mut endpoint = Endpoint::from_shared(url.clone()).map_err(describe)?;
        if url.starts_with("https:") {
            let tls = match &self.config.ca {
                Some(file) => {
                    let pem = std::fs::read(file)
                        .map_err(|error| format!("{}: {error}", file.display()))?;
                    ClientTlsConfig::new().ca_certificate(Certificate::from_pem(pem))
                }
                None => ClientTlsConfig::new().with_native_roots(),
            };
            endpoint = endpoint.tls_config(tls).map_err(describe)?;
        }
        let endpoint = endpoint
            .connect_timeout(EXPORT_TIMEOUT)
            .timeout(EXPORT_TIMEOUT);
        Ok(endpoint.connect_lazy())
    }

    /// Exports all unsent records in one request. Spans that the collector rejects individually are only logged.
    async fn send(&self) -> Result<(), ExportError> {
        let spans = self.unsent.iter().flat_map(build_spans).collect();
        let request = ExportTraceServiceRequest {
            resource_spans: vec![ResourceSpans {
                resource: Some(self.resource.clone()),
                scope_spans: vec![ScopeSpans {
                    scope: Some(InstrumentationScope {
                        name: "hafleet".to_owned(),
                        ..InstrumentationScope::default()
                    }),
                    spans,
                    ..ScopeSpans::default()
                }],
                ..ResourceSpans::default()
            }],
        };
        let channel = self.channel().map_err(ExportError::Retryable)?;
        let result = TraceServiceClient::new(channel).export(request).await;
        let response = result.map_err(|status| {
            let message = format!("{}: {}", self.config.otlp, with_causes(&status));
            match is_permanent(&status) {
                true => ExportError::Permanent(message),
                false => ExportError::Retryable(message),
            }
        })?;
        match response.into_inner().partial_success {
            Some(partial) if partial.rejected_spans > 0 => {
                tracing::warn!(
                    rejected = partial.rejected_spans,
                    reason = partial.error_message,
                    "the collector rejected some spans"
                );
                Ok(())
            }
            _ => Ok(()),
        }
    }
}

impl Reconcile for OtlpLoop {
    const NAME: &'static str = "traces";

    async fn changed(&mut self) {
        match self.receiver.recv().await {
            Some(record) => self.enqueue(record),
            // All senders are gone, so no further trace can arrive.
            None => std::future::pending().await,
        }
    }

    async fn reconcile(&mut self, _: Activation) -> Outcome {
        while let Ok(record) = self.receiver.try_recv() {
            self.enqueue(record);
        }
        if self.unsent.is_empty() {
            return Outcome::Done;
        }
        let result = self.send().await;
        let should_retry = matches!(result, Err(ExportError::Retryable(_)));
        if !should_retry {
            self.unsent.clear();
        }
        let error = result.err().map(|error| match error {
            ExportError::Retryable(message) | ExportError::Permanent(message) => message,
        });
        let reported = error.clone();
        self.cluster
            .update_report(|report| report.otlp_error = reported);
        error.map_or(Outcome::Done, Outcome::Failed)
    }
}

enum ExportError {
    /// The same batch may succeed later.
    Retryable(String),
    /// The collector will never accept the batch. The agent drops the batch, so that later traces are not blocked.
    Permanent(String),
}

/// Returns whether retrying the same batch is pointless (OTLP specification, "Failures"). Transport and authentication
/// errors are not permanent, because their cause may be fixed before the next attempt.
fn is_permanent(status: &tonic::Status) -> bool {
    use tonic::Code;
    match status.code() {
        // These codes are permanent only if the collector sent them. tonic also uses them for transport errors, which
        // can be recognised by their `Error::source`.
        Code::Unknown | Code::Internal => std::error::Error::source(status).is_none(),
        Code::InvalidArgument
        | Code::NotFound
        | Code::AlreadyExists
        | Code::FailedPrecondition
        | Code::Unimplemented
        | Code::ResourceExhausted => true,
        _ => false,
    }
}

/// Builds a span for `record.segment`, and a child span for each of its steps. `record.segment` is one node's share of
/// a trace: the node either wrote the revision as the leader, or applied the revision.
fn build_spans(record: &TraceRecord) -> Vec<Span> {
    let TraceRecord {
        revision,
        id,
        segment,
    } = record;
    let trace_id = id.to_bytes().to_vec();
    let is_root = segment.work() == Work::Write;
    // Derive span IDs from a digest instead of choosing them randomly, so that a retried export sends the same IDs.
    let span_id = |name: &str| {
        let text = format!("{id} {} {name}", segment.node_id);
        let digits = Digest::of(text.as_bytes()).to_string();
        let number = u64::from_str_radix(digits.get(..SPAN_ID_HEX_DIGITS).unwrap_or_default(), 16);
        // The fallback is 1, because OTLP treats an ID of zero as invalid.
        number.unwrap_or(1).to_be_bytes().to_vec()
    };
    let (node_span_id, parent_span_id) = match is_root {
        true => (id.root_span_id().to_vec(), Vec::new()),
        false => (span_id("apply"), id.root_span_id().to_vec()),
    };
    let end_of = |step: &v1::TraceStep| {
        let duration = step.took.unwrap_or_default();
        step_start_time(step) + Duration::try_from(duration).unwrap_or_default()
    };
    let now = SystemTime::now();
    let start = segment.steps.first().map_or(now, step_start_time);
    let end = segment.steps.last().map_or(now, end_of);
    let node_span = Span {
        trace_id: trace_id.clone(),
        span_id: node_span_id.clone(),
        parent_span_id,
        name: if is_root { "write spec" } else { "apply spec" }.to_owned(),
        kind: SpanKind::Internal.into(),
        start_time_unix_nano: unix_nanos(start),
        end_time_unix_nano: unix_nanos(end),
        attributes: vec![
            string_attribute("hafleet.node", &segment.node_id),
            string_attribute("hafleet.revision", &revision.to_string()),
        ],
        status: (!segment.error.is_empty()).then(|| Status {
            message: segment.error.clone(),
            code: StatusCode::Error.into(),
        }),
        ..Span::default()
    };
    let step_spans = segment.steps.iter().enumerate().map(|(number, step)| Span {
        trace_id: trace_id.clone(),
        span_id: span_id(&format!("{} {number}", segment.work().as_str_name())),
        parent_span_id: node_span_id.clone(),
        name: step.name.clone(),
        kind: SpanKind::Internal.into(),
        start_time_unix_nano: unix_nanos(step_start_time(step)),
        end_time_unix_nano: unix_nanos(end_of(step)),
        ..Span::default()
    });
    std::iter::once(node_span).chain(step_spans).collect()
}

fn unix_nanos(time: SystemTime) -> u64 {
    let since_epoch = time.duration_since(UNIX_EPOCH).unwrap_or_default();
    u64::try_from(since_epoch.as_nanos()).unwrap_or(u64::MAX)
}

fn string_attribute(key: &str, value: &str) -> KeyValue {
    KeyValue {
        key: key.to_owned(),
        value: Some(AnyValue {
            value: Some(Value::StringValue(value.to_owned())),
        }),
        ..KeyValue::default()
    }
}
