//! Validates fleet-wide queries, and converts their protobuf messages to domain types.
//!
//! The protobuf message for `QueryOptions` is called `QuestionTerms`, and requests carry it in their `terms` field.

use std::time::Duration;

use hafleet_query::statistics::{Columns, RowKind, Selection};
use hafleet_query::{Check, PartialResultRequest, Percentage};
use jiff::Timestamp;

use super::QueryOptions;
use crate::v1::least_servers::Least;
use crate::{Failure, convert, v1};

const MAX_DURATION: Duration = Duration::from_secs(100 * 365 * 86_400);

/// The maximum number of servers that one request may name.
const MAX_SERVERS: usize = 1_000;

pub fn parse_options(message: Option<v1::QuestionTerms>) -> Result<QueryOptions, Failure> {
    let defaults = QueryOptions::default();
    let Some(message) = message else {
        return Ok(defaults);
    };
    let parse = |field, value: Option<pbjson_types::Duration>, default| match value {
        Some(value) => parse_duration(field, &value),
        None => Ok(default),
    };
    Ok(QueryOptions {
        allow_missing: message.allow_missing,
        node_timeout: parse(
            "terms.node_timeout",
            message.node_timeout,
            defaults.node_timeout,
        )?,
        max_age: parse("terms.max_age", message.max_age, defaults.max_age)?,
    })
}

impl From<QueryOptions> for v1::QuestionTerms {
    fn from(options: QueryOptions) -> Self {
        Self {
            allow_missing: options.allow_missing,
            node_timeout: Some(convert::duration(options.node_timeout)),
            max_age: Some(convert::duration(options.max_age)),
        }
    }
}

fn parse_duration(
    field: &'static str,
    value: &pbjson_types::Duration,
) -> Result<Duration, Failure> {
    let seconds = u64::try_from(value.seconds);
    let nanos = u32::try_from(value.nanos);
    match (seconds, nanos) {
        (Ok(seconds), Ok(nanos)) if seconds <= MAX_DURATION.as_secs() && nanos < 1_000_000_000 => {
            Ok(Duration::new(seconds, nanos))
        }
        _ => Err(Failure::InvalidArgument {
            field,
            problem: format!("{} s is out of range: use 0 s to 100 years", value.seconds),
        }),
    }
}

pub fn validate_check(message: Option<Check>) -> Result<Check, Failure> {
    let check = message.ok_or_else(|| Failure::invalid("check", "a value is required"))?;
    let require_name = |field, name: &str| match name {
        "" => Err(Failure::invalid(field, "a value is required")),
        _ => Ok(()),
    };
    match &check {
        Check::RollingRestart(check) => {
            require_name("rolling_restart.backend", &check.backend)?;
            if check.at_a_time == 0 {
                let message = "must be at least 1";
                return Err(Failure::invalid("rolling_restart.at_a_time", message));
            }
            validate_fraction("rolling_restart.min_up_millionths", check.min_up_millionths)?;
        }
        Check::RestartImpact(check) if check.servers.is_empty() => {
            return Err(Failure::invalid(
                "restart_impact.servers",
                "must not be empty",
            ));
        }
        Check::RestartImpact(check) => {
            validate_server_count("restart_impact.servers", &check.servers)?;
        }
        Check::Up(check) => {
            require_name("up.backend", &check.backend)?;
            validate_threshold("up.warn_below", check.warn_below)?;
            validate_threshold("up.crit_below", check.crit_below)?;
        }
        Check::Certificates(check) => {
            let (warn, crit) = (&check.warn, &check.crit);
            for (field, limit) in [("certificates.warn", warn), ("certificates.crit", crit)] {
                if let Some(limit) = limit {
                    parse_duration(field, limit)?;
                }
            }
        }
        Check::Converged(_) | Check::Connections(_) | Check::Security(_) | Check::Health(_) => {}
    }
    Ok(check)
}

/// Limits the number of servers that a request names. The limit is needed because each server's lookup scans all rows
/// of HAProxy's statistics.
fn validate_server_count(field: &'static str, servers: &[String]) -> Result<(), Failure> {
    match servers.len() {
        0..=MAX_SERVERS => Ok(()),
        count => {
            let problem = format!("too many servers: {count}, but the limit is {MAX_SERVERS}");
            Err(Failure::invalid(field, problem))
        }
    }
}

/// Validates an optional minimum number of servers, which must be a count or a fraction in millionths.
fn validate_threshold(field: &'static str, value: Option<v1::LeastServers>) -> Result<(), Failure> {
    let Some(threshold) = value else {
        return Ok(());
    };
    match threshold.least {
        None => Err(Failure::invalid(field, "a value is required")),
        Some(Least::Millionths(millionths)) => validate_fraction(field, millionths),
        Some(Least::Count(_)) => Ok(()),
    }
}

fn validate_fraction(field: &'static str, millionths: u32) -> Result<(), Failure> {
    Percentage::from_millionths(millionths)
        .map(drop)
        .map_err(|error| Failure::invalid(field, error.to_string()))
}

/// Parses a request for this node's *partial result*: the data that the node contributes to a fleet-wide query.
///
/// # Errors
/// Fails if the timestamp is out of range or there are too many servers.
pub fn parse_partial_result_request(
    message: v1::GetPartRequest,
) -> Result<PartialResultRequest, Failure> {
    let until = message.certificates_until.map(|until| {
        let parsed = Timestamp::new(until.seconds, until.nanos);
        parsed.map_err(|error| Failure::invalid("certificates_until", error.to_string()))
    });
    let table = message.table.map(|table| {
        let kinds = [
            (table.frontends, RowKind::Frontend),
            (table.backends, RowKind::Backend),
            (table.servers, RowKind::Server),
            (table.listeners, RowKind::Listener),
        ];
        let kinds = kinds.into_iter().filter(|(is_selected, _)| *is_selected);
        Selection {
            kinds: kinds.map(|(_, kind)| kind).collect(),
            columns: parse_columns(table.columns),
            proxies: (!table.proxies.is_empty()).then(|| table.proxies.into_iter().collect()),
        }
    });
    validate_server_count("servers", &message.servers)?;
    Ok(PartialResultRequest {
        backend: (!message.backend.is_empty()).then_some(message.backend),
        servers: message.servers,
        // Despite its name, the protobuf field `connections` requests all traffic counters.
        counters: message.connections,
        certificates_until: until.transpose()?,
        problems: message.problems,
        baseline: message.baseline,
        table,
        info: parse_columns(message.info),
    })
}

fn parse_columns(message: Option<v1::NameSelection>) -> Columns {
    match message {
        Some(message) if message.all => Columns::All,
        Some(message) => Columns::Some(message.names.into_iter().collect()),
        None => Columns::default(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn server_count_is_limited() {
        // Returns whether a check and a partial result request, each with `count` servers, are accepted.
        let is_accepted = |count| {
            let servers = vec!["s1".to_owned(); count];
            let impact = v1::RestartImpactCheck {
                servers: servers.clone(),
            };
            let check = validate_check(Some(Check::RestartImpact(impact)));
            let partial_result_request = parse_partial_result_request(v1::GetPartRequest {
                servers,
                ..v1::GetPartRequest::default()
            });
            [check.is_ok(), partial_result_request.is_ok()]
        };
        assert_eq!(is_accepted(MAX_SERVERS), [true; 2]);
        assert_eq!(is_accepted(MAX_SERVERS + 1), [false; 2]);
    }

    #[test]
    fn partial_result_request_round_trips() {
        let request = PartialResultRequest {
            backend: Some("app".into()),
            counters: true,
            table: Some(Selection {
                kinds: [RowKind::Server].into(),
                columns: Columns::Some(["scur".to_owned()].into()),
                proxies: Some(["app".to_owned()].into()),
            }),
            info: Columns::All,
            ..PartialResultRequest::default()
        };
        assert_eq!(
            super::parse_partial_result_request(request.clone().into()).unwrap(),
            request
        );
    }

    #[test]
    fn errors_name_the_invalid_field() {
        let error_for = |message| super::validate_check(message).unwrap_err().to_string();
        assert_eq!(error_for(None), "check: a value is required");
        let check = v1::RollingRestartCheck {
            backend: "app".into(),
            ..v1::RollingRestartCheck::default()
        };
        assert!(
            error_for(Some(Check::RollingRestart(check))).contains("at_a_time: must be at least 1")
        );
        let check = v1::RollingRestartCheck {
            backend: "app".into(),
            at_a_time: 1,
            min_up_millionths: 1_000_001,
        };
        assert!(error_for(Some(Check::RollingRestart(check))).contains("is not a percentage"));
    }

    #[test]
    fn negative_duration_in_options_is_rejected() {
        let options = v1::QuestionTerms {
            max_age: Some(pbjson_types::Duration {
                seconds: -1,
                nanos: 0,
            }),
            ..v1::QuestionTerms::default()
        };
        assert!(super::parse_options(Some(options)).is_err());
    }
}
