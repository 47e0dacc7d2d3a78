//! Sends traces to a collector of OpenTelemetry, by OTLP over gRPC.

use std::collections::VecDeque;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use hafleet_api::v1;
use hafleet_api::v1::trace_part::Work;
use hafleet_cluster::Cluster;
use hafleet_model::{Digest, FleetName, NodeId, with_causes};
use hafleet_state::{Activation, Outcome, Pace, Reconcile, Traced, begun};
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

/// How long the collector may take.
const DEADLINE: Duration = Duration::from_secs(5);
/// What a collector that is away does not get in the end.
const MOST_UNSENT: usize = 1_000;
/// What was not sent is tried again after these pauses.
pub(crate) const PACE: Pace = Pace::every_ms(3_600_000).backoff_ms(2_000, 60_000);

/// Sends what the agent did.
pub(crate) struct OtlpLoop {
    config: TracesConfig,
    resource: Resource,
    cluster: Cluster,
    parts: mpsc::Receiver<Traced>,
    unsent: VecDeque<Traced>,
}

impl OtlpLoop {
    pub(crate) fn new(
        config: TracesConfig,
        (fleet, node): (&FleetName, &NodeId),
        cluster: Cluster,
        parts: mpsc::Receiver<Traced>,
    ) -> Self {
        Self {
            config,
            resource: Resource {
                attributes: vec![
                    text("service.name", "hafleet"),
                    text("service.version", env!("CARGO_PKG_VERSION")),
                    text("service.instance.id", node.as_str()),
                    text("host.name", node.as_str()),
                    text("hafleet.fleet", fleet.as_str()),
                ],
                ..Resource::default()
            },
            cluster,
            parts,
            unsent: VecDeque::new(),
        }
    }

    fn keep(&mut self, traced: Traced) {
        if self.unsent.len() >= MOST_UNSENT {
            self.unsent.pop_front();
        }
        self.unsent.push_back(traced);
    }

    fn channel(&self) -> Result<Channel, String> {
        let url = &self.config.otlp;
        let words = |error: tonic::transport::Error| with_causes(&error);
        let mut endpoint = Endpoint::from_shared(url.clone()).map_err(words)?;
        if url.starts_with("https:") {
            let tls = match &self.config.ca {
                Some(file) => {
                    let pem = std::fs::read(file)
                        .map_err(|error| format!("{}: {error}", file.display()))?;
                    ClientTlsConfig::new().ca_certificate(Certificate::from_pem(pem))
                }
                None => ClientTlsConfig::new().with_native_roots(),
            };
            endpoint = endpoint.tls_config(tls).map_err(words)?;
        }
        let endpoint = endpoint.connect_timeout(DEADLINE).timeout(DEADLINE);
        Ok(endpoint.connect_lazy())
    }

    /// # Errors
    /// Why the collector does not have them, and whether it may take them later.
    async fn send(&self) -> Result<(), Unsent> {
        let spans = self.unsent.iter().flat_map(spans).collect();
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
        let channel = self.channel().map_err(Unsent::Later)?;
        let sent = TraceServiceClient::new(channel).export(request).await;
        let sent = sent.map_err(|status| {
            let words = format!("{}: {}", self.config.otlp, with_causes(&status));
            match is_lasting(&status) {
                true => Unsent::Never(words),
                false => Unsent::Later(words),
            }
        })?;
        match sent.into_inner().partial_success {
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
        match self.parts.recv().await {
            Some(traced) => self.keep(traced),
            None => std::future::pending().await,
        }
    }

    async fn reconcile(&mut self, _: Activation) -> Outcome {
        while let Ok(traced) = self.parts.try_recv() {
            self.keep(traced);
        }
        if self.unsent.is_empty() {
            return Outcome::Done;
        }
        let sent = self.send().await;
        if !matches!(sent, Err(Unsent::Later(_))) {
            self.unsent.clear();
        }
        let error = sent.err().map(|unsent| match unsent {
            Unsent::Later(words) | Unsent::Never(words) => words,
        });
        let told = error.clone();
        self.cluster.report(|report| report.unsent_traces = told);
        error.map_or(Outcome::Done, Outcome::Failed)
    }
}

/// Why the collector does not have what was sent.
enum Unsent {
    /// It may take it when it is asked again.
    Later(String),
    /// It refuses it, and would hold up all that follows.
    Never(String),
}

/// Whether the same batch is refused for good (OTLP Specification, "Failures"). What was in the way of the connection passes, and
/// credentials may be mended meanwhile.
fn is_lasting(refusal: &tonic::Status) -> bool {
    use tonic::Code;
    match refusal.code() {
        Code::Unknown | Code::Internal => std::error::Error::source(refusal).is_none(),
        Code::InvalidArgument
        | Code::NotFound
        | Code::AlreadyExists
        | Code::FailedPrecondition
        | Code::Unimplemented
        | Code::ResourceExhausted => true,
        _ => false,
    }
}

/// One span for what the node did, and one below it for each step.
fn spans(traced: &Traced) -> Vec<Span> {
    let Traced { revision, id, part } = traced;
    let trace_id = id.bytes().to_vec();
    let is_root = part.work() == Work::Write;
    let named = |name: &str| {
        let text = format!("{id} {} {name}", part.node_id);
        Digest::of(text.as_bytes()).to_string()
    };
    let span_id = |name: &str| {
        let digits = named(name);
        let number = u64::from_str_radix(digits.get(..16).unwrap_or_default(), 16);
        number.unwrap_or(1).to_be_bytes().to_vec()
    };
    let (own, parent) = match is_root {
        true => (id.root().to_vec(), Vec::new()),
        false => (span_id("apply"), id.root().to_vec()),
    };
    let end_of = |step: &v1::TraceStep| {
        let took = step.took.unwrap_or_default();
        begun(step) + Duration::try_from(took).unwrap_or_default()
    };
    let now = SystemTime::now();
    let begin = part.steps.first().map_or(now, begun);
    let end = part.steps.last().map_or(now, end_of);
    let whole = Span {
        trace_id: trace_id.clone(),
        span_id: own.clone(),
        parent_span_id: parent,
        name: if is_root { "write spec" } else { "apply spec" }.to_owned(),
        kind: SpanKind::Internal.into(),
        start_time_unix_nano: nanos(begin),
        end_time_unix_nano: nanos(end),
        attributes: vec![
            text("hafleet.node", &part.node_id),
            text("hafleet.revision", &revision.to_string()),
        ],
        status: (!part.error.is_empty()).then(|| Status {
            message: part.error.clone(),
            code: StatusCode::Error.into(),
        }),
        ..Span::default()
    };
    let steps = part.steps.iter().enumerate().map(|(number, step)| Span {
        trace_id: trace_id.clone(),
        span_id: span_id(&format!("{} {number}", part.work().as_str_name())),
        parent_span_id: own.clone(),
        name: step.name.clone(),
        kind: SpanKind::Internal.into(),
        start_time_unix_nano: nanos(begun(step)),
        end_time_unix_nano: nanos(end_of(step)),
        ..Span::default()
    });
    std::iter::once(whole).chain(steps).collect()
}

fn nanos(at: SystemTime) -> u64 {
    let since = at.duration_since(UNIX_EPOCH).unwrap_or_default();
    u64::try_from(since.as_nanos()).unwrap_or(u64::MAX)
}

fn text(key: &str, value: &str) -> KeyValue {
    KeyValue {
        key: key.to_owned(),
        value: Some(AnyValue {
            value: Some(Value::StringValue(value.to_owned())),
        }),
        ..KeyValue::default()
    }
}
