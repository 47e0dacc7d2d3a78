//! What a roll tells while it goes on: lines for people, one JSON object a line or one YAML document each for programs.

use serde::Serialize;

use crate::failure::Failure;
use crate::options::Format;
use crate::print::{self, Printer};
use crate::progress::Progress;

/// Something that happened.
#[derive(Debug, Serialize)]
#[serde(tag = "event", rename_all = "snake_case")]
pub(super) enum Event<'a> {
    /// It begins, or goes on.
    Begun {
        backend: &'a str,
        todo: &'a [String],
        done: &'a [String],
    },
    /// Somebody else has taken it out of service, so it is not touched.
    LeftAlone { server: &'a str, reason: &'a str },
    /// These may be taken out of service now.
    Safe {
        servers: &'a [String],
        summary: &'a str,
    },
    /// It gets no new clients.
    Draining { server: &'a str },
    /// No load balancer sends it any request.
    Drained { server: &'a str, sessions: u64 },
    /// Its command runs.
    Running {
        server: &'a str,
        command: &'a [String],
    },
    /// A line of its command.
    Output {
        server: &'a str,
        stream: &'static str,
        line: &'a str,
    },
    /// Its command has ended well.
    Ran { server: &'a str, seconds: f64 },
    /// It is back in service, and every load balancer sees it up.
    Up { server: &'a str },
    /// Its command took it out of the backend.
    Replaced { server: &'a str },
    /// It failed, and stays out of service.
    Failed { server: &'a str, reason: &'a str },
    /// It is back in service without its command.
    PutBack { server: &'a str },
    /// All is done.
    Done {
        backend: &'a str,
        done: &'a [String],
        left_alone: &'a [String],
    },
}

impl Event<'_> {
    fn words(&self) -> String {
        match self {
            Self::Begun {
                backend,
                todo,
                done,
            } => match done.len() {
                0 => format!("{backend}: {}", todo.join(", ")),
                done => format!("{backend}: {done} already done; remaining: {}", todo.join(", ")),
            },
            Self::LeftAlone { server, reason } => format!("{server}: skipped: {reason}"),
            Self::Safe { servers, summary } => format!("{}: {summary}", servers.join(", ")),
            Self::Draining { server } => format!("{server}: draining"),
            Self::Drained {
                server,
                sessions: 0,
            } => format!("{server}: out of service, no sessions left"),
            Self::Drained { server, sessions } => {
                format!(
                    "{server}: out of service, {sessions} sessions still open after the drain timeout"
                )
            }
            Self::Running { server, command } => format!("{server}: running {}", command.join(" ")),
            Self::Output { server, line, .. } => format!("{server}| {line}"),
            Self::Ran { server, seconds } => format!("{server}: command finished in {seconds:.1} s"),
            Self::Up { server } => format!("{server}: up on all load balancers"),
            Self::Replaced { server } => {
                format!("{server}: done, and no longer in this backend")
            }
            Self::Failed { server, reason } => format!("{server}: failed: {reason}"),
            Self::PutBack { server } => format!("{server}: back in service; the command was not run"),
            Self::Done {
                backend,
                done,
                left_alone,
            } => {
                let left = match left_alone.len() {
                    0 => String::new(),
                    _ => format!("; skipped: {}", left_alone.join(", ")),
                };
                format!("{backend}: {} servers done{left}", done.len())
            }
        }
    }
}

/// Where events go.
#[derive(Debug, Clone, Copy)]
pub(super) struct Events {
    printer: Printer,
}

impl Events {
    pub(super) fn new(printer: Printer) -> Self {
        Self { printer }
    }

    /// Tells of an event. A reader that has gone ends nothing: servers are out of service.
    pub(super) fn tell(self, event: &Event<'_>) -> Result<(), Failure> {
        match self.printer.format() {
            Format::Table => print::line(&event.words()),
            Format::Json => {
                print::line(&serde_json::to_string(event).map_err(anyhow::Error::from)?)
            }
            Format::Yaml => {
                let value = serde_json::to_value(event).map_err(anyhow::Error::from)?;
                let text = serde_saphyr::to_string(&value).map_err(anyhow::Error::from)?;
                print::file(&format!("---\n{text}"))
            }
        }
    }

    /// What people see while they wait.
    pub(super) fn wait(self, words: String) -> Progress {
        Progress::begin(words)
    }
}
