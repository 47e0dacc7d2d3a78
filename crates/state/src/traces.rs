//! How long a revision of the spec takes to be written, and to run on each node.
//!
//! Each agent remembers what it did itself, and a command puts the parts together. All agents make the same id of a revision,
//! so nothing has to be carried along for the OTLP exporter to send them as one trace.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::{SystemTime, UNIX_EPOCH};

use hafleet_api::v1;
use hafleet_api::v1::trace_part::Work;
use hafleet_kit::Step;
use hafleet_model::{Digest, Header, NodeId, Revision};
use parking_lot::Mutex;
use tokio::sync::mpsc;

/// So many parts are remembered.
const KEPT: usize = 100;
/// So many may wait to be sent; more are lost.
const WAITING: usize = 1_000;

/// What an agent has done for revisions. Cheap to clone.
#[derive(Clone)]
pub struct Traces {
    node: NodeId,
    kept: Arc<Mutex<VecDeque<Traced>>>,
    /// Who sends them, if anybody does.
    sender: Option<mpsc::Sender<Traced>>,
}

/// A part of the trace of a revision.
#[derive(Debug, Clone, PartialEq)]
pub struct Traced {
    /// The revision of the spec.
    pub revision: Revision,
    /// The trace that the part belongs to.
    pub id: TraceId,
    /// The steps on this node.
    pub part: v1::TracePart,
}

/// The same on all nodes, for one revision.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct TraceId(Digest);

impl TraceId {
    /// The trace of the revision with `header`.
    pub fn of(header: &Header) -> Self {
        let stamp = header.stamp;
        let text = format!(
            "{} {} {}",
            stamp.revision, stamp.digest, header.written_at_ms
        );
        Self(Digest::of(text.as_bytes()))
    }

    /// The span that all others are below: the leader's.
    pub fn root(self) -> [u8; 8] {
        self.part(32, 16).to_be_bytes()[8..]
            .try_into()
            .unwrap_or_default()
    }

    /// Returns the ID as OpenTelemetry encodes it.
    pub fn bytes(self) -> [u8; 16] {
        self.part(0, 32).to_be_bytes()
    }

    /// Some of its hexadecimal digits as a number.
    fn part(self, from: usize, digits: usize) -> u128 {
        let text = self.0.to_string();
        let part = text.get(from..from + digits).unwrap_or_default();
        u128::from_str_radix(part, 16).unwrap_or_default()
    }
}

impl std::fmt::Display for TraceId {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{:032x}", self.part(0, 32))
    }
}

impl Traces {
    /// Those of `node`; with who receives each of them, if anybody is to.
    pub fn new(node: NodeId, are_sent: bool) -> (Self, Option<mpsc::Receiver<Traced>>) {
        let (sender, receiver) = mpsc::channel(WAITING);
        let traces = Self {
            node,
            kept: Arc::default(),
            sender: are_sent.then_some(sender),
        };
        (traces, are_sent.then_some(receiver))
    }

    /// Remembers what this node did for the revision with `header`; `error` is why that failed.
    pub fn add(&self, header: &Header, work: Work, steps: &[Step], error: Option<&str>) {
        let traced = Traced {
            revision: header.stamp.revision,
            id: TraceId::of(header),
            part: v1::TracePart {
                node_id: self.node.to_string(),
                work: work.into(),
                steps: steps.iter().map(told).collect(),
                error: error.unwrap_or_default().to_owned(),
            },
        };
        if let Some(sender) = &self.sender {
            // Nobody waits for a collector.
            let _ = sender.try_send(traced.clone());
        }
        let mut kept = self.kept.lock();
        let is_same = |other: &Traced| other.id == traced.id && other.part.work == traced.part.work;
        // What is tried again and again is remembered once.
        kept.retain(|other| !is_same(other));
        if kept.len() >= KEPT {
            kept.pop_front();
        }
        kept.push_back(traced);
    }

    /// What this node did for the revision with `header`.
    pub fn of(&self, header: &Header) -> Vec<v1::TracePart> {
        let id = TraceId::of(header);
        let kept = self.kept.lock();
        let parts = kept.iter().filter(|traced| traced.id == id);
        parts.map(|traced| traced.part.clone()).collect()
    }
}

fn told(step: &Step) -> v1::TraceStep {
    let begun = step.begun.duration_since(UNIX_EPOCH).unwrap_or_default();
    v1::TraceStep {
        name: step.name.to_owned(),
        begun_at: Some(pbjson_types::Timestamp {
            seconds: i64::try_from(begun.as_secs()).unwrap_or(i64::MAX),
            nanos: i32::try_from(begun.subsec_nanos()).unwrap_or_default(),
        }),
        took: Some(step.took.into()),
    }
}

/// When `step` began.
pub fn begun(step: &v1::TraceStep) -> SystemTime {
    let at = step.begun_at.unwrap_or_default();
    let seconds = u64::try_from(at.seconds).unwrap_or_default();
    let nanos = u32::try_from(at.nanos).unwrap_or_default();
    UNIX_EPOCH + std::time::Duration::new(seconds, nanos)
}

#[cfg(test)]
mod tests {
    use super::*;
    use hafleet_model::{DocumentKind, Stamp};
    use std::time::Duration;

    fn header(revision: &str) -> Header {
        Header {
            kind: DocumentKind::Spec,
            stamp: Stamp {
                revision: revision.parse().unwrap(),
                digest: Digest::of(b"x"),
            },
            parent: None,
            author: String::new(),
            comment: String::new(),
            written_at_ms: 1_000,
            origin: None,
            kept: Vec::new(),
        }
    }

    #[test]
    fn a_revision_has_one_id_and_its_last_attempt() {
        let (traces, receiver) = Traces::new(NodeId::new("lb1").unwrap(), false);
        assert!(receiver.is_none());
        let step = Step {
            name: "check",
            begun: UNIX_EPOCH + Duration::from_millis(1_500),
            took: Duration::from_millis(20),
        };
        for error in [Some("no"), None] {
            traces.add(
                &header("1.2"),
                Work::Apply,
                std::slice::from_ref(&step),
                error,
            );
        }
        traces.add(&header("1.3"), Work::Apply, &[], None);
        let parts = traces.of(&header("1.2"));
        assert_eq!((parts.len(), parts[0].error.as_str()), (1, ""));
        assert_eq!(begun(&parts[0].steps[0]), step.begun);
        let id = TraceId::of(&header("1.2"));
        assert_eq!(id.to_string().len(), 32);
        assert_eq!(
            u128::from_be_bytes(id.bytes()),
            u128::from_str_radix(&id.to_string(), 16).unwrap()
        );
        assert_ne!(id, TraceId::of(&header("1.3")));
        assert_ne!(id.root(), [0; 8]);
    }
}
