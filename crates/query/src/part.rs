//! What one load balancer contributes to an answer: made where its statistics are, put together where the question was
//! asked.

use std::time::Duration;

use jiff::Timestamp;

use crate::answer::{Missing, Standing, Verdict};
use crate::info::ProcessInfo;
use crate::problem::Problem;
use crate::statistics::{Columns, Figures, RowKind, Selection, Statistics, StatisticsError};
use crate::tally::Tally;
use crate::v1::{CertificateEnd, NodePart};
use crate::wire::moment;

/// The most names of backends that are told where the one that was asked about is not there.
const NAMED_BACKENDS: usize = 20;

/// What a question needs of each load balancer.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Wanted {
    /// How the servers of this backend stand.
    pub backend: Option<String>,
    /// How the backends of these servers stand, with them and without: `SERVER` or `BACKEND/SERVER`.
    pub servers: Vec<String>,
    /// The connections, requests and errors of clients.
    pub figures: bool,
    /// Certificates that end before this.
    pub certificates_until: Option<Timestamp>,
    /// What it lacks of what keeps a fleet safe.
    pub problems: bool,
    /// The node's traffic baseline.
    pub baseline: bool,
    /// Rows and columns of the statistics.
    pub table: Option<Selection>,
    /// Fields of the process.
    pub info: Columns,
}

impl Wanted {
    /// The kinds of rows that are needed, so that HAProxy need not write the others.
    pub fn kinds(&self) -> Vec<RowKind> {
        let mut kinds: Vec<RowKind> = self
            .table
            .iter()
            .flat_map(|table| table.kinds.iter().copied())
            .collect();
        if self.backend.is_some() || !self.servers.is_empty() {
            kinds.extend([RowKind::Backend, RowKind::Server]);
        }
        if self.figures {
            kinds.extend(Figures::KINDS);
        }
        kinds.sort_unstable();
        kinds.dedup();
        kinds
    }

    /// Whether the process's own fields are needed.
    pub fn needs_info(&self) -> bool {
        self.info != Columns::default()
    }

    /// The map: what `reading` has of what is wanted.
    pub fn part(&self, reading: &Reading) -> Part {
        let page = &reading.statistics;
        let mut message = reading.facts.clone();
        if let Some(backend) = &self.backend {
            message.tallies.extend(Tally::of(page, backend, |_| false));
            if message.tallies.is_empty() {
                message.backends = some_backends(page);
            }
        }
        if !self.servers.is_empty() {
            message.tallies.extend(self.impacts(page));
        }
        if self.figures {
            let figures = reading.figures.unwrap_or_else(|| Figures::of(page));
            let serving = figures.connections.saturating_sub(message.old_connections);
            message.connections = Some(serving);
            message.request_rate = Some(figures.request_rate);
            message.errors = Some(figures.errors);
        }
        if let Some(until) = self.certificates_until {
            let certificates = reading.certificates.iter();
            message.certificates = certificates
                .filter(|certificate| moment(certificate.not_after).is_none_or(|end| end <= until))
                .cloned()
                .collect();
            message.certificate_count =
                u32::try_from(reading.certificates.len()).unwrap_or(u32::MAX);
        }
        Part {
            message,
            age: reading.age,
            problems: reading.problems.clone().filter(|_| self.problems),
            table: self.table.as_ref().map(|selection| page.select(selection)),
            info: ProcessInfo::parse(&reading.info.lines(&self.info)),
        }
    }

    /// The backends that have one of the servers, with them and without.
    pub(crate) fn impacts(&self, page: &Statistics) -> Vec<Tally> {
        let means = |backend: &str, server: &str| {
            self.servers.iter().any(|wanted| {
                let of_backend = wanted.strip_prefix(backend);
                let of_backend = of_backend.and_then(|rest| rest.strip_prefix('/'));
                wanted == server || of_backend == Some(server)
            })
        };
        let mut backends: Vec<&str> = page
            .of(RowKind::Server)
            .filter(|row| means(row.proxy(), row.service()))
            .map(crate::statistics::Row::proxy)
            .collect();
        backends.dedup();
        let tallies = backends.into_iter();
        tallies
            .filter_map(|backend| Tally::of(page, backend, |server| means(backend, server)))
            .collect()
    }
}

/// The names of some backends, for who has asked about one that is not there.
pub(crate) fn some_backends(page: &Statistics) -> Vec<String> {
    let names = page.of(RowKind::Backend).map(|row| row.proxy().to_owned());
    names.take(NAMED_BACKENDS).collect()
}

/// All that was read of one load balancer.
#[derive(Debug, Clone)]
pub struct Reading {
    /// Which, and how it stands. Of one that no agent manages there is no more than its name.
    pub facts: NodePart,
    /// Its statistics.
    pub statistics: Statistics,
    /// What clients have of all its processes; none where the statistics are all that is known.
    pub figures: Option<Figures>,
    /// Its process.
    pub info: ProcessInfo,
    /// The certificates that it has.
    pub certificates: Vec<CertificateEnd>,
    /// What it lacks of what keeps a fleet safe; none where nobody judged that.
    pub problems: Option<Vec<Problem>>,
    /// Since its HAProxy wrote that.
    pub age: Duration,
}

/// What one load balancer contributes.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Part {
    /// Its message, without what is read from it below.
    pub message: NodePart,
    /// Since its HAProxy wrote that.
    pub age: Duration,
    /// What it lacks of what keeps a fleet safe; none where nobody judged that, as agents of earlier versions.
    pub problems: Option<Vec<Problem>>,
    /// Rows and columns of the statistics.
    pub table: Option<Statistics>,
    /// Fields of the process.
    pub info: ProcessInfo,
}

impl Part {
    /// Connections of clients, those to old processes among them.
    pub(crate) fn connections(&self) -> Option<u64> {
        let serving = self.message.connections?;
        Some(serving.saturating_add(self.message.old_connections))
    }

    /// What it says to a question.
    pub(crate) fn verdict(&self, (standing, words): (Standing, String)) -> Verdict {
        Verdict {
            node_id: self.message.node_id.clone(),
            standing: standing.into(),
            words,
        }
    }

    /// The table as text, for the wire; empty when there is none.
    pub fn table_text(&self) -> String {
        self.table
            .as_ref()
            .map(Statistics::to_csv)
            .unwrap_or_default()
    }

    /// Reads [`Self::table_text`].
    ///
    /// # Errors
    /// When it is no statistics page.
    pub fn read_table(text: &str) -> Result<Option<Statistics>, StatisticsError> {
        if text.is_empty() {
            return Ok(None);
        }
        Statistics::parse(text).map(Some)
    }
}

/// What was asked of all load balancers, and came back.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Asked {
    /// Those that answered.
    pub parts: Vec<Part>,
    /// Those that did not.
    pub missing: Vec<Missing>,
    /// The newest spec that anybody is known to have, TERM.SEQUENCE; empty without agents, and before the first.
    pub newest_revision: String,
    /// The same of the endpoints.
    pub newest_endpoints: String,
    /// When they were asked.
    pub at: Timestamp,
}

impl Asked {
    /// How the servers stand of the backends that were asked about.
    pub(crate) fn tallies(&self) -> impl Iterator<Item = &Tally> {
        let parts = self.parts.iter();
        parts.flat_map(|part| &part.message.tallies)
    }

    /// Whether none of the load balancers that answered has any of those backends.
    pub(crate) fn lacks_backends(&self) -> bool {
        !self.parts.is_empty() && self.tallies().next().is_none()
    }

    /// How many rows of statistics there are.
    pub(crate) fn rows(&self) -> usize {
        let tables = self.parts.iter().filter_map(|part| part.table.as_ref());
        tables.map(Statistics::len).sum()
    }

    /// Takes data that is older than `limit` for missing.
    #[must_use]
    pub fn no_older_than(self, limit: Duration) -> Self {
        let (old, parts): (Vec<_>, Vec<_>) =
            self.parts.into_iter().partition(|part| part.age > limit);
        let mut missing = self.missing;
        missing.extend(old.into_iter().map(|part| Missing {
            reason: format!(
                "the data is {} s old, which exceeds --max-age ({} s)",
                part.age.as_secs(),
                limit.as_secs_f64()
            ),
            node_id: part.message.node_id,
        }));
        missing.sort_by(|one, other| one.node_id.cmp(&other.node_id));
        Self {
            parts,
            missing,
            ..self
        }
    }

    /// Whether so many are missing, or nobody answered, that there is no answer; in words.
    pub fn is_too_few(&self, allow_missing: u32) -> Option<String> {
        if self.parts.is_empty() {
            return Some(match self.missing.first() {
                Some(first) => format!(
                    "no load balancer responded; {}: {}",
                    first.node_id, first.reason
                ),
                None => "there are no load balancers to query".to_owned(),
            });
        }
        let missing = u32::try_from(self.missing.len()).unwrap_or(u32::MAX);
        if missing <= allow_missing {
            return None;
        }
        let all = self.missing.len() + self.parts.len();
        let named: Vec<_> = self
            .missing
            .iter()
            .take(5)
            .map(|missing| missing.node_id.as_str())
            .collect();
        let more = self.missing.len() - named.len();
        let more = if more > 0 {
            format!(" and {more} more")
        } else {
            String::new()
        };
        Some(format!(
            "{missing} of {all} load balancers did not respond: {}{more}",
            named.join(", ")
        ))
    }
}
