//! `hafleet check` and `hafleet query`: evaluates checks and CEL expressions across all load balancers. The data comes
//! from a fleet's agents, or from the statistics of standalone HAProxies.
//!
//! Output and exit statuses follow the convention for Nagios plugins: 0 OK, 1 WARNING, 2 CRITICAL and 3 UNKNOWN. In the
//! API, the field that holds this status is named `standing`.

pub(crate) mod args;
mod netrc;
pub(crate) mod querier;
pub(crate) mod source;
mod standalone;
pub(crate) mod transport;

use std::process::ExitCode;
use std::time::Duration;

use hafleet_api::v1;
use hafleet_model::expiry::MAX_EXPIRY_WARNING;
use hafleet_query::{Check, CheckResult, CheckStatus, Evaluation, Expression};
use serde_json::{Value, json};
use tokio::time::Instant;

use self::args::{CheckArgs, CheckCommand, DataSourceArgs, QueryArgs};
use self::querier::Querier;
use crate::failure::Failure;
use crate::options::Target;
use crate::print::{self, Printer};
use crate::progress::Progress;

const DAY: Duration = Duration::from_secs(86_400);

fn exit_code(status: CheckStatus) -> ExitCode {
    ExitCode::from(status.exit_status())
}

/// Prints `failure` and returns the exit status UNKNOWN, which monitoring systems expect for any error.
fn exit_unknown(printer: Printer, failure: &Failure) -> ExitCode {
    printer.print_failure(failure);
    exit_code(CheckStatus::Unknown)
}

pub(crate) async fn check(args: CheckArgs, target: &Target, printer: Printer) -> ExitCode {
    let subset = health_subset(&args.check);
    let is_dns = matches!(args.check, CheckCommand::Dns);
    let check = build_check(args.check);
    let run_check = async {
        let mut querier = Querier::new(&args.data_source, target).await?;
        let mut result = querier.check(&check).await?;
        if let Some(subset) = subset {
            result = result.filter_problems(subset.check_name, subset.problem_id_prefix);
        }
        if is_dns && let Querier::Fleet { client, .. } = &mut querier {
            super::dns::add_record_status(client, &mut result).await;
        }
        Ok::<_, Failure>(result)
    };
    let result = run_check.await.unwrap_or_else(|failure| {
        let name = subset.map_or(check.name(), |subset| subset.check_name);
        CheckResult::unknown(name, failure.to_string())
    });

    let printed = printer.print(&check_to_json(&result), |_| {
        let lines = result.plugin_output();
        let lines = lines
            .lines()
            .map(|line| match line.starts_with("  hafleet ") {
                // A suggested command is not wrapped, so that the user can copy it.
                true => line.to_owned(),
                false => print::wrap(line, 2),
            });
        lines.collect::<Vec<_>>().join("\n")
    });
    match printed {
        Ok(()) => exit_code(result.standing()),
        Err(failure) => exit_unknown(printer, &failure),
    }
}

/// A check that is implemented as `hafleet check health`, limited to the problems whose ID has a given prefix.
#[derive(Clone, Copy)]
struct HealthSubset {
    check_name: &'static str,
    problem_id_prefix: &'static str,
}

fn health_subset(command: &CheckCommand) -> Option<HealthSubset> {
    match command {
        CheckCommand::Dns => Some(HealthSubset {
            check_name: "dns",
            problem_id_prefix: "dns-",
        }),
        CheckCommand::Sources => Some(HealthSubset {
            check_name: "sources",
            problem_id_prefix: "source-",
        }),
        _ => None,
    }
}

pub(crate) fn build_check(command: CheckCommand) -> Check {
    match command {
        CheckCommand::RollingRestart {
            backend,
            at_a_time,
            min_up,
        } => Check::RollingRestart(v1::RollingRestartCheck {
            backend,
            at_a_time,
            min_up_millionths: min_up.millionths(),
        }),
        CheckCommand::RestartImpact { servers } => {
            Check::RestartImpact(v1::RestartImpactCheck { servers })
        }
        CheckCommand::Up {
            backend,
            warn_below,
            crit_below,
        } => Check::Up(v1::UpCheck {
            backend,
            warn_below,
            crit_below,
        }),
        CheckCommand::Converged => Check::Converged(v1::ConvergedCheck {}),
        CheckCommand::Connections { warn, crit } => {
            Check::Connections(v1::ConnectionsCheck { warn, crit })
        }
        CheckCommand::Certificates {
            days,
            critical_days,
        } => Check::Certificates(v1::CertificatesCheck {
            warn: Some(days.map_or(MAX_EXPIRY_WARNING, |days| DAY * days).into()),
            crit: Some(
                critical_days
                    .map_or(MAX_EXPIRY_WARNING / 3, |days| DAY * days)
                    .into(),
            ),
            // If the user gave no thresholds, `by_life` caps `warn` at 1/4 and `crit` at 1/12 of each certificate's
            // lifetime. Without these caps, a short-lived certificate would always be reported as expiring.
            by_life: days.is_none() && critical_days.is_none(),
        }),
        CheckCommand::Security => Check::Security(v1::SecurityCheck {}),
        // `dns` and `sources` run the `health` check and then filter its result; see `HealthSubset`.
        CheckCommand::Dns | CheckCommand::Sources | CheckCommand::Health => {
            Check::Health(v1::HealthCheck {})
        }
    }
}

fn check_to_json(result: &CheckResult) -> Value {
    let mut value = json!(result);
    value["exit_status"] = result.standing().exit_status().into();
    value
}

pub(crate) async fn query(args: &QueryArgs, target: &Target, printer: Printer) -> ExitCode {
    if let Some(timeout) = args.wait {
        return wait(args, timeout, target, printer).await;
    }
    let evaluation = match evaluate_once(args, target).await {
        Ok(evaluation) => evaluation,
        Err(failure) => return exit_unknown(printer, &failure),
    };
    let value = match evaluation.outcome {
        Ok(value) => value,
        Err(reason) => {
            let missing = evaluation.missing.iter();
            let missing =
                missing.map(|missing| format!("\n{}: {}", missing.node_id, missing.reason));
            let message = format!("unknown: {reason}{}", missing.collect::<String>());
            return exit_unknown(printer, &Failure::invalid(message));
        }
    };
    for missing in &evaluation.missing {
        print::note(&format!(
            "no data from {}: {}",
            missing.node_id, missing.reason
        ));
    }
    let status = match (args.exit_code, &value) {
        (true, Value::Bool(false)) => CheckStatus::Critical,
        _ => CheckStatus::Ok,
    };
    match printer.print(&value, format_value) {
        Ok(()) => exit_code(status),
        Err(failure) => exit_unknown(printer, &failure),
    }
}

async fn evaluate_once(args: &QueryArgs, target: &Target) -> Result<Evaluation, Failure> {
    let must_be_bool = args.exit_code;
    let expression = compile_expression(&args.expression, must_be_bool)?;
    let mut querier = Querier::new(&args.data_source, target).await?;
    querier.evaluate(&expression).await
}

fn compile_expression(text: &str, must_be_bool: bool) -> Result<Expression, Failure> {
    let expression = Expression::compile(text).map_err(Failure::invalid)?;
    if must_be_bool && !expression.is_bool() {
        let message = "the expression must be boolean; add a comparison";
        return Err(Failure::invalid(message));
    }
    Ok(expression)
}

/// Formats a value for text output. Strings are not quoted, a flat list has one item per line, and the rest is JSON.
fn format_value(value: &Value) -> String {
    let scalar = |value: &Value| match value {
        Value::String(text) => Some(text.clone()),
        Value::Array(_) | Value::Object(_) => None,
        other => Some(other.to_string()),
    };
    if let Some(text) = scalar(value) {
        return text;
    }
    let lines: Option<Vec<_>> = value
        .as_array()
        .and_then(|values| values.iter().map(scalar).collect());
    match lines {
        Some(lines) => lines.join("\n"),
        None => serde_json::to_string_pretty(value).unwrap_or_default(),
    }
}

/// The progress of `--wait`, which polls an expression.
#[derive(Debug, Default)]
struct WaitState {
    consecutive_successes: u32,
    attempts: u32,
    /// Why the last attempt produced no value; `None` if it produced one.
    unknown_reason: Option<String>,
}

impl WaitState {
    fn record(&mut self, outcome: Result<Evaluation, Failure>) {
        self.attempts += 1;
        let outcome = outcome.map_err(|failure| failure.to_string());
        match outcome.and_then(|evaluation| evaluation.outcome) {
            Ok(value) => {
                self.unknown_reason = None;
                let is_true = value == Value::Bool(true);
                self.consecutive_successes = if is_true {
                    self.consecutive_successes + 1
                } else {
                    0
                };
            }
            Err(reason) => {
                self.consecutive_successes = 0;
                self.unknown_reason = Some(reason);
            }
        }
    }

    fn describe(&self, required_successes: u32) -> String {
        match (&self.unknown_reason, self.consecutive_successes) {
            (Some(reason), _) => format!("unknown: {reason}"),
            (None, 0) => "not true yet".to_owned(),
            (None, count) => {
                format!("{count} of {required_successes} consecutive checks were true")
            }
        }
    }
}

/// Implements `--wait`: polls until the expression has been true `--successes` times in a row, and then exits with 0.
/// On timeout, the exit status is 1 if the last attempt produced a value, and 3 (UNKNOWN) if it did not.
async fn wait(args: &QueryArgs, timeout: Duration, target: &Target, printer: Printer) -> ExitCode {
    let must_be_bool = true;
    let expression = match compile_expression(&args.expression, must_be_bool) {
        Ok(expression) => expression,
        Err(failure) => return exit_unknown(printer, &failure),
    };

    let deadline = Instant::now() + timeout;
    let mut progress = Progress::start(format!("waiting for {}", args.expression));
    let mut querier = None;
    let mut state = WaitState::default();
    while state.consecutive_successes < args.poll.successes {
        if state.attempts > 0 {
            if Instant::now() + args.poll.interval > deadline {
                break;
            }
            tokio::time::sleep(args.poll.interval).await;
        }
        let outcome = poll_expression(&mut querier, &expression, &args.data_source, target);
        match tokio::time::timeout_at(deadline, outcome).await {
            Ok(outcome) => state.record(outcome),
            // The deadline interrupted this attempt, so report the result of the previous attempt.
            Err(_) if state.attempts > 0 => break,
            Err(_) => state.record(Err(Failure::invalid("timed out waiting for a response"))),
        }
        progress.set_message(state.describe(args.poll.successes));
    }

    let (outcome, exit_status) = if state.consecutive_successes >= args.poll.successes {
        ("true", 0)
    } else if state.unknown_reason.is_none() {
        ("timed out", 1)
    } else {
        ("unknown", 3)
    };
    progress.finish(&format!(
        "{outcome}: {}",
        state.describe(args.poll.successes)
    ));
    let output =
        json!({"outcome": outcome, "asked": state.attempts, "reason": state.unknown_reason});
    // Print only machine-readable output here. The progress line has already shown the outcome as text.
    if !printer.is_human_readable()
        && let Err(failure) = printer.print(&output, |_| String::new())
    {
        return exit_unknown(printer, &failure);
    }
    ExitCode::from(exit_status)
}

/// Evaluates `expression` once. `cached_querier` keeps the connection between calls, and is cleared on failure so that
/// the next call reconnects.
async fn poll_expression(
    cached_querier: &mut Option<Querier>,
    expression: &Expression,
    args: &DataSourceArgs,
    target: &Target,
) -> Result<Evaluation, Failure> {
    let mut querier = match cached_querier.take() {
        Some(querier) => querier,
        None => Querier::new(args, target).await?,
    };
    let evaluation = querier.evaluate(expression).await?;
    *cached_querier = Some(querier);
    Ok(evaluation)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn evaluation(outcome: Result<Value, &str>) -> Result<Evaluation, Failure> {
        Ok(Evaluation {
            outcome: outcome.map_err(str::to_owned),
            queried: 1,
            missing: Vec::new(),
        })
    }

    #[test]
    fn successes_must_be_consecutive() {
        let mut state = WaitState::default();
        // Returns the number of consecutive successes, and whether the result is unknown.
        let mut record = |outcome| {
            state.record(evaluation(outcome));
            (state.consecutive_successes, state.unknown_reason.is_some())
        };
        assert_eq!(record(Ok(json!(true))), (1, false));
        assert_eq!(record(Ok(json!(true))), (2, false));
        assert_eq!(record(Err("lb2 is unreachable")), (0, true));
        assert_eq!(record(Ok(json!(true))), (1, false));
        assert_eq!(record(Ok(json!(false))), (0, false));
    }

    #[test]
    fn only_nested_values_are_printed_as_json() {
        assert_eq!(format_value(&json!("a")), "a");
        assert_eq!(format_value(&json!(7)), "7");
        assert_eq!(format_value(&json!(["a", 1, true])), "a\n1\ntrue");
        assert_eq!(
            format_value(&json!([{"a": 1}])),
            "[\n  {\n    \"a\": 1\n  }\n]"
        );
    }
}
