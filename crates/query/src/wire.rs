//! Conversions between query types and their protobuf messages.

use crate::partial_result::{GatheredResults, PartialResult, PartialResultRequest};
use crate::statistics::{Columns, RowKind, Selection};
use crate::timestamps::timestamp_at;
use crate::{Evaluation, ProcessInfo, v1};

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("the other agent's response has an invalid {field} field")]
pub struct InvalidResponseError {
    field: &'static str,
}

fn invalid_field<E>(field: &'static str) -> impl FnOnce(E) -> InvalidResponseError {
    move |_| InvalidResponseError { field }
}

fn name_selection(columns: Columns) -> v1::NameSelection {
    match columns {
        Columns::All => v1::NameSelection {
            names: Vec::new(),
            all: true,
        },
        Columns::Some(names) => v1::NameSelection {
            names: names.into_iter().collect(),
            all: false,
        },
    }
}

impl From<PartialResultRequest> for v1::GetPartRequest {
    fn from(request: PartialResultRequest) -> Self {
        let table = |table: Selection| v1::StatisticsSelection {
            frontends: table.kinds.contains(&RowKind::Frontend),
            backends: table.kinds.contains(&RowKind::Backend),
            servers: table.kinds.contains(&RowKind::Server),
            listeners: table.kinds.contains(&RowKind::Listener),
            columns: Some(name_selection(table.columns)),
            proxies: table.proxies.into_iter().flatten().collect(),
        };
        let until = request.certificates_until;
        Self {
            backend: request.backend.unwrap_or_default(),
            servers: request.servers,
            connections: request.counters,
            certificates_until: until.map(timestamp_at),
            table: request.table.map(table),
            info: Some(name_selection(request.info)),
            problems: request.problems,
            baseline: request.baseline,
        }
    }
}

impl From<PartialResult> for v1::NodePart {
    fn from(partial: PartialResult) -> Self {
        Self {
            age: Some(partial.age.into()),
            table: partial.table_csv(),
            info: partial.info.to_text(&Columns::All),
            problems: partial.problems.map(|problems| v1::ProblemList {
                problems: problems.into_iter().map(Into::into).collect(),
            }),
            ..partial.message
        }
    }
}

impl TryFrom<v1::NodePart> for PartialResult {
    type Error = InvalidResponseError;

    fn try_from(mut message: v1::NodePart) -> Result<Self, InvalidResponseError> {
        let age = message.age.take().unwrap_or_default();
        let table = Self::parse_table(&std::mem::take(&mut message.table));
        let problems = message
            .problems
            .take()
            .map(|list| list.problems.into_iter());
        Ok(Self {
            age: age.try_into().map_err(invalid_field("age"))?,
            table: table.map_err(invalid_field("table"))?,
            info: ProcessInfo::parse(&std::mem::take(&mut message.info)),
            problems: problems.map(|problems| problems.map(Into::into).collect()),
            message,
        })
    }
}

impl From<Evaluation> for v1::EvaluateAnswer {
    // On the wire, an empty `value_json` means that there is no value, and `unknown` gives the reason.
    fn from(evaluation: Evaluation) -> Self {
        let (value_json, unknown) = match evaluation.outcome {
            Ok(value) => (value.to_string(), String::new()),
            Err(reason) => (String::new(), reason),
        };
        Self {
            value_json,
            unknown,
            asked: evaluation.queried,
            missing: evaluation.missing,
            parts: Vec::new(),
        }
    }
}

impl GatheredResults {
    /// Returns the response to a request with `parts_only`. It has no parts if too many nodes are missing.
    pub fn into_parts(self, allow_missing: u32) -> v1::EvaluateAnswer {
        let asked = self.partial_results.len() + self.missing.len();
        let unknown = self.missing_nodes_error(allow_missing);
        let parts = self
            .partial_results
            .into_iter()
            .filter(|_| unknown.is_none());
        v1::EvaluateAnswer {
            parts: parts.map(Into::into).collect(),
            value_json: String::new(),
            unknown: unknown.unwrap_or_default(),
            asked: u32::try_from(asked).unwrap_or(u32::MAX),
            missing: self.missing,
        }
    }
}

impl TryFrom<v1::EvaluateAnswer> for Evaluation {
    type Error = InvalidResponseError;

    fn try_from(message: v1::EvaluateAnswer) -> Result<Self, InvalidResponseError> {
        let outcome = if message.value_json.is_empty() {
            Err(message.unknown)
        } else {
            let value = serde_json::from_str(&message.value_json);
            Ok(value.map_err(invalid_field("value_json"))?)
        };
        Ok(Self {
            outcome,
            queried: message.asked,
            missing: message.missing,
        })
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::{Statistics, Tally};

    #[test]
    fn partial_result_round_trips_through_protobuf() {
        let stats = "# pxname,svname,status,weight,bck,type,\napp,s1,UP 1/3,1,0,2,\napp,BACKEND,UP,1,0,1,\n";
        let stats = Statistics::parse(stats).unwrap();
        let tally = Tally::from_statistics(&stats, "app", |server| server == "s1").unwrap();
        let partial = PartialResult {
            message: v1::NodePart {
                node_id: "lb1".into(),
                drained: true,
                old_connections: 7,
                tallies: vec![tally],
                connections: Some(10),
                ..v1::NodePart::default()
            },
            age: Duration::from_millis(1_250),
            table: Some(stats.select(&Selection {
                kinds: RowKind::ALL.into_iter().collect(),
                columns: Columns::All,
                proxies: None,
            })),
            info: ProcessInfo::parse("Pid: 7\nUlimit-n: 100\n"),
            problems: None,
        };
        assert_eq!(
            PartialResult::try_from(v1::NodePart::from(partial.clone())).unwrap(),
            partial
        );
    }
}
