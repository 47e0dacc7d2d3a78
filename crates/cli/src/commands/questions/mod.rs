//! `hafleet check` and `hafleet query`: questions over all load balancers, to a fleet's agents or to plain
//! HAProxies.

pub(crate) mod args;
pub(crate) mod fleet;
mod netrc;
mod plain;
pub(crate) mod source;
pub(crate) mod transport;

use std::process::ExitCode;
use std::time::Duration;

use hafleet_api::v1;
use hafleet_model::ending::SOON;
use hafleet_query::{Answer, Check, Evaluation, Expression, Standing};
use serde_json::{Value, json};
use tokio::time::Instant;

use self::args::{CheckArgs, CheckCommand, QueryArgs, QuestionArgs};
use self::fleet::Asker;
use crate::failure::Failure;
use crate::options::Target;
use crate::print::{self, Printer};
use crate::progress::Progress;

const DAY: Duration = Duration::from_secs(86_400);

/// What a command that asks ends with.
fn ended(standing: Standing) -> ExitCode {
    ExitCode::from(standing.exit_status())
}

/// Nobody can say, since the question could not even be asked.
fn not_asked(printer: Printer, failure: &Failure) -> ExitCode {
    printer.failure(failure);
    ended(Standing::Unknown)
}

/// Runs `check`.
pub(crate) async fn check(args: CheckArgs, target: &Target, printer: Printer) -> ExitCode {
    let part = part_of_health(&args.check);
    let is_dns = matches!(args.check, CheckCommand::Dns);
    let check = question(args.check);
    let answered = async {
        let mut asker = Asker::new(&args.question, target).await?;
        let mut answer = asker.check(&check).await?;
        if let Some((name, prefix)) = part {
            answer = answer.about(name, prefix);
        }
        if let (true, Asker::Fleet { client, .. }) = (is_dns, &mut asker) {
            super::dns::add_last_read(client, &mut answer).await;
        }
        Ok::<_, Failure>(answer)
    };
    let answer = answered.await.unwrap_or_else(|failure| {
        let name = part.map_or(check.name(), |(name, _)| name);
        Answer::unknown(name, failure.to_string())
    });
    let printed = printer.answer(&shown(&answer), |_| {
        let lines = answer.lines();
        let lines = lines
            .lines()
            .map(|line| match line.starts_with("  hafleet ") {
                // In one line, to be copied.
                true => line.to_owned(),
                false => print::wrapped(line, 2),
            });
        lines.collect::<Vec<_>>().join("\n")
    });
    match printed {
        Ok(()) => ended(answer.standing()),
        Err(failure) => not_asked(printer, &failure),
    }
}

/// The check's name and how the ids of its problems begin, where it is about a part of the fleet's health.
fn part_of_health(command: &CheckCommand) -> Option<(&'static str, &'static str)> {
    match command {
        CheckCommand::Dns => Some(("dns", "dns-")),
        CheckCommand::Sources => Some(("sources", "source-")),
        _ => None,
    }
}

/// What is asked of the fleet.
pub(crate) fn question(command: CheckCommand) -> Check {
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
            warn: Some(days.map_or(SOON, |days| DAY * days).into()),
            crit: Some(critical_days.map_or(SOON / 3, |days| DAY * days).into()),
            by_life: days.is_none() && critical_days.is_none(),
        }),
        CheckCommand::Security => Check::Security(v1::SecurityCheck {}),
        CheckCommand::Dns | CheckCommand::Sources | CheckCommand::Health => {
            Check::Health(v1::HealthCheck {})
        }
    }
}

/// An answer for programs.
fn shown(answer: &Answer) -> Value {
    let mut value = json!(answer);
    value["exit_status"] = answer.standing().exit_status().into();
    value
}

/// Runs `query`.
pub(crate) async fn query(args: &QueryArgs, target: &Target, printer: Printer) -> ExitCode {
    if let Some(limit) = args.wait {
        return wait(args, limit, target, printer).await;
    }
    let evaluation = match evaluated(args, target).await {
        Ok(evaluation) => evaluation,
        Err(failure) => return not_asked(printer, &failure),
    };
    let value = match evaluation.outcome {
        Ok(value) => value,
        Err(words) => {
            let missing = evaluation.missing.iter();
            let missing =
                missing.map(|missing| format!("\n{}: {}", missing.node_id, missing.reason));
            let words = format!("unknown: {words}{}", missing.collect::<String>());
            return not_asked(printer, &Failure::invalid(words));
        }
    };
    for missing in &evaluation.missing {
        print::note(&format!("no data from {}: {}", missing.node_id, missing.reason));
    }
    let standing = match (args.exit_code, &value) {
        (true, Value::Bool(false)) => Standing::Critical,
        _ => Standing::Ok,
    };
    match printer.answer(&value, plain_value) {
        Ok(()) => ended(standing),
        Err(failure) => not_asked(printer, &failure),
    }
}

async fn evaluated(args: &QueryArgs, target: &Target) -> Result<Evaluation, Failure> {
    let expression = compiled(&args.expression, args.exit_code)?;
    let mut asker = Asker::new(&args.question, target).await?;
    asker.evaluate(&expression).await
}

/// Reads and checks an expression before anybody is asked.
fn compiled(text: &str, has_to_be_bool: bool) -> Result<Expression, Failure> {
    let expression = Expression::compile(text).map_err(Failure::invalid)?;
    if has_to_be_bool && !expression.is_bool() {
        let words = "the expression must be boolean; add a comparison";
        return Err(Failure::invalid(words));
    }
    Ok(expression)
}

/// A value for people: text as it is, a list of plain values line by line, anything else as JSON.
fn plain_value(value: &Value) -> String {
    let word = |value: &Value| match value {
        Value::String(text) => Some(text.clone()),
        Value::Array(_) | Value::Object(_) => None,
        other => Some(other.to_string()),
    };
    if let Some(word) = word(value) {
        return word;
    }
    let words: Option<Vec<_>> = value
        .as_array()
        .and_then(|values| values.iter().map(word).collect());
    match words {
        Some(words) => words.join("\n"),
        None => serde_json::to_string_pretty(value).unwrap_or_default(),
    }
}

/// How a wait stands.
#[derive(Debug, Default)]
struct Wait {
    in_a_row: u32,
    asked: u32,
    /// Why the last answer was none.
    unknown: Option<String>,
}

impl Wait {
    fn take(&mut self, outcome: Result<Evaluation, Failure>) {
        self.asked += 1;
        let outcome = outcome.map_err(|failure| failure.to_string());
        match outcome.and_then(|evaluation| evaluation.outcome) {
            Ok(value) => {
                self.unknown = None;
                let is_true = value == Value::Bool(true);
                self.in_a_row = if is_true { self.in_a_row + 1 } else { 0 };
            }
            Err(words) => {
                self.in_a_row = 0;
                self.unknown = Some(words);
            }
        }
    }

    fn words(&self, successes: u32) -> String {
        match (&self.unknown, self.in_a_row) {
            (Some(words), _) => format!("unknown: {words}"),
            (None, 0) => "not true yet".to_owned(),
            (None, in_a_row) => format!("{in_a_row} of {successes} consecutive checks were true"),
        }
    }
}

/// Runs `query --wait`.
async fn wait(args: &QueryArgs, limit: Duration, target: &Target, printer: Printer) -> ExitCode {
    let expression = match compiled(&args.expression, true) {
        Ok(expression) => expression,
        Err(failure) => return not_asked(printer, &failure),
    };
    let deadline = Instant::now() + limit;
    let mut progress = Progress::begin(format!("waiting for {}", args.expression));
    let mut asker = None;
    let mut wait = Wait::default();
    while wait.in_a_row < args.poll.successes {
        if wait.asked > 0 && Instant::now() + args.poll.interval > deadline {
            break;
        }
        if wait.asked > 0 {
            tokio::time::sleep(args.poll.interval).await;
        }
        let outcome = ask(&mut asker, &expression, &args.question, target);
        match tokio::time::timeout_at(deadline, outcome).await {
            Ok(outcome) => wait.take(outcome),
            Err(_) if wait.asked > 0 => break,
            Err(_) => wait.take(Err(Failure::invalid("timed out waiting for a response"))),
        }
        progress.say(wait.words(args.poll.successes));
    }
    let (standing, status) = match (&wait.unknown, wait.in_a_row >= args.poll.successes) {
        (_, true) => ("true", 0),
        (None, false) => ("timed out", 1),
        (Some(_), false) => ("unknown", 3),
    };
    progress.end(&format!("{standing}: {}", wait.words(args.poll.successes)));
    let told = json!({"outcome": standing, "asked": wait.asked, "reason": wait.unknown});
    if !printer.is_for_people()
        && let Err(failure) = printer.answer(&told, |_| String::new())
    {
        return not_asked(printer, &failure);
    }
    ExitCode::from(status)
}

/// Asks once, over the connection of last time while it is good.
async fn ask(
    asker: &mut Option<Asker>,
    expression: &Expression,
    question: &QuestionArgs,
    target: &Target,
) -> Result<Evaluation, Failure> {
    let mut asking = match asker.take() {
        Some(asking) => asking,
        None => Asker::new(question, target).await?,
    };
    let evaluation = asking.evaluate(expression).await?;
    *asker = Some(asking);
    Ok(evaluation)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn evaluation(outcome: Result<Value, &str>) -> Result<Evaluation, Failure> {
        Ok(Evaluation {
            outcome: outcome.map_err(str::to_owned),
            asked: 1,
            missing: Vec::new(),
        })
    }

    #[test]
    fn what_is_true_has_to_be_so_in_a_row() {
        let mut wait = Wait::default();
        let mut after = |outcome| {
            wait.take(evaluation(outcome));
            (wait.in_a_row, wait.unknown.is_some())
        };
        assert_eq!(after(Ok(json!(true))), (1, false));
        assert_eq!(after(Ok(json!(true))), (2, false));
        assert_eq!(after(Err("lb2 is gone")), (0, true));
        assert_eq!(after(Ok(json!(true))), (1, false));
        assert_eq!(after(Ok(json!(false))), (0, false));
    }

    #[test]
    fn values_are_shown_plainly() {
        assert_eq!(plain_value(&json!("a")), "a");
        assert_eq!(plain_value(&json!(7)), "7");
        assert_eq!(plain_value(&json!(["a", 1, true])), "a\n1\ntrue");
        assert_eq!(
            plain_value(&json!([{"a": 1}])),
            "[\n  {\n    \"a\": 1\n  }\n]"
        );
    }
}
