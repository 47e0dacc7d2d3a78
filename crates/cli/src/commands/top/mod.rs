//! `hafleet top`: a live terminal view of the fleet.
//!
//! [`snapshot`] aggregates the fleet's statistics, [`model`] holds the UI state, and [`screen`] draws it. This module
//! runs the event loop and performs all I/O.

pub(crate) mod args;
mod latency;
mod model;
mod screen;
mod snapshot;
mod table;

use std::io::IsTerminal as _;
use std::time::Duration;

use hafleet_api::WriteResponse as _;
use hafleet_api::query::QueryOptions;
use hafleet_api::v1::{self, ServerState};
use hafleet_query::{Expression, Overview, PerformanceTracker};
use ratatui::DefaultTerminal;
use ratatui::crossterm::event::{self, Event, KeyEventKind};
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::mpsc;
use tokio::time::{Instant, MissedTickBehavior, interval};

use self::args::TopArgs;
use self::latency::LatencyCache;
use self::model::{Action, Effect, Model};
use self::snapshot::Snapshot;
use self::table::Subject;
use super::queries::querier::Querier;
use crate::client::{Client, into_message};
use crate::failure::Failure;
use crate::options::{Format, Target};
use crate::print::{self, Printer};

/// The time to wait for each node's statistics. A slower node is shown as not responding.
const NODE_TIMEOUT: Duration = Duration::from_secs(3);
/// The timeout of a *refresh*, which fetches one snapshot of the fleet. After a timeout, the next refresh reconnects,
/// and may reach another agent.
const REFRESH_TIMEOUT: Duration = Duration::from_secs(6);
const KEYBOARD_POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The comment that is stored with each drain or undrain that the user requests in `top`.
const OVERRIDE_COMMENT: &str = "top";

pub(crate) async fn run(args: &TopArgs, target: &Target, printer: Printer) -> Result<(), Failure> {
    // The subcommands rank live requests instead of showing the fleet.
    if let Some(command) = &args.ranking {
        if args.count.is_some() {
            return Err(Failure::invalid(
                "--count does not apply to rankings; use --for DURATION",
            ));
        }
        return super::traffic::ranking::run(command, target, printer).await;
    }
    let poller = Poller::new(target)?;
    if printer.format() != Format::Table {
        return print_snapshots(args, poller, printer).await;
    }
    if !print::stdout_is_terminal() || !std::io::stdin().is_terminal() {
        return Err(Failure::invalid(
            "top needs a terminal; use `--output json` to print one line per refresh",
        ));
    }
    if print::is_dumb_terminal() {
        return Err(Failure::invalid(
            "top needs a terminal with cursor control, but TERM=dumb; set TERM to your terminal \
             type, such as xterm-256color, or use `--output json` to print one line per refresh",
        ));
    }
    let terminal = ratatui::try_init().map_err(anyhow::Error::from)?;
    let result = run_ui(args, poller, target, terminal).await;
    ratatui::restore();
    result
}

/// Fetches snapshots of the fleet, and reuses the connection until it fails.
struct Poller<'a> {
    target: &'a Target,
    query: Expression,
    /// The connection to an agent, or `None` if the next refresh must connect first.
    querier: Option<Querier>,
    /// Derives error rates and response times from the counters of successive snapshots.
    tracker: PerformanceTracker,
    latency: LatencyCache,
}

impl<'a> Poller<'a> {
    fn new(target: &'a Target) -> Result<Self, Failure> {
        Ok(Self {
            target,
            query: Overview::query_across_reloads().map_err(Failure::invalid)?,
            querier: None,
            tracker: PerformanceTracker::default(),
            latency: LatencyCache::default(),
        })
    }

    async fn refresh(&mut self) -> Result<Snapshot, String> {
        let result = tokio::time::timeout(REFRESH_TIMEOUT, self.fetch_snapshot()).await;
        result.unwrap_or_else(|_| Err(format!("no response within {REFRESH_TIMEOUT:?}")))
    }

    async fn fetch_snapshot(&mut self) -> Result<Snapshot, String> {
        let options = QueryOptions {
            // Tolerate unresponsive nodes. The UI lists them.
            allow_missing: u32::MAX,
            node_timeout: NODE_TIMEOUT,
            ..QueryOptions::default()
        };
        // Take the cached connection, and put it back only after a successful query. A failure or timeout therefore
        // makes the next refresh reconnect.
        let mut querier = match self.querier.take() {
            Some(querier) => querier,
            None => Querier::connect(options, self.target)
                .await
                .map_err(|failure| failure.to_string())?,
        };
        let started = std::time::Instant::now();
        let evaluation = querier.evaluate(&self.query).await;
        let evaluation = evaluation.map_err(|failure| failure.to_string())?;
        let querier = self.querier.insert(querier);
        let mut overview = Overview::from_evaluation(evaluation)?;
        self.tracker.measure(&mut overview, started);
        let mut snapshot = Snapshot::from(overview);
        if let Querier::Fleet { client, .. } = querier {
            let node_ids = snapshot.nodes.iter().map(|node| node.id.clone());
            self.latency.refresh(client, node_ids.collect()).await;
        }
        for backend in &mut snapshot.backends {
            backend.latency = self.latency.percentiles(&backend.name);
        }
        Ok(snapshot)
    }
}

/// Prints one snapshot per refresh. A failed refresh prints an error and does not stop the loop.
async fn print_snapshots(
    args: &TopArgs,
    mut poller: Poller<'_>,
    printer: Printer,
) -> Result<(), Failure> {
    let mut ticks = interval(args.interval);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut refreshes = 0;
    while args.count.is_none_or(|count| refreshes < count) {
        ticks.tick().await;
        refreshes += 1;
        let value = match poller.refresh().await {
            Ok(snapshot) => serde_json::to_value(snapshot).map_err(anyhow::Error::from)?,
            Err(error) => serde_json::json!({"error": error}),
        };
        let is_stdout_open = if printer.format() == Format::Yaml {
            let text = serde_saphyr::to_string(&value).map_err(anyhow::Error::from)?;
            print::file_if_open(&format!("---\n{text}"))?
        } else {
            print::line_if_open(&value.to_string())?
        };
        if !is_stdout_open {
            break;
        }
    }
    Ok(())
}

async fn run_ui(
    args: &TopArgs,
    mut poller: Poller<'_>,
    target: &Target,
    mut terminal: DefaultTerminal,
) -> Result<(), Failure> {
    let mut terminate = signal(SignalKind::terminate()).map_err(anyhow::Error::from)?;
    let mut hang_up = signal(SignalKind::hangup()).map_err(anyhow::Error::from)?;
    let mut terminal_events = spawn_event_reader();
    let (outcome_sender, mut outcomes) = mpsc::channel::<String>(16);
    let mut model = Model::default();
    let mut ticks = interval(args.interval);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let (mut last_refresh, mut refreshes) = (Instant::now(), 0);
    // The refresh future outlives each iteration, so that a key press does not cancel a refresh in progress.
    let mut refresh = Box::pin(refresh_after_tick(&mut poller, &mut ticks));
    loop {
        terminal
            .draw(|frame| screen::draw(frame, &model))
            .map_err(anyhow::Error::from)?;
        tokio::select! {
            _ = terminate.recv() => return Ok(()),
            _ = hang_up.recv() => return Ok(()),
            Some(message) = outcomes.recv() => model.message = message,
            (result, returned_poller, returned_ticks) = &mut refresh => {
                model.update(result, last_refresh.elapsed().as_secs_f64());
                last_refresh = Instant::now();
                refreshes += 1;
                if args.count.is_some_and(|count| refreshes >= count) {
                    return Ok(());
                }
                refresh = Box::pin(refresh_after_tick(returned_poller, returned_ticks));
            }
            event = terminal_events.recv() => match event {
                // The terminal has closed.
                None => return Ok(()),
                Some(Event::Key(key)) if key.kind == KeyEventKind::Press => {
                    model.message.clear();
                    match model.handle_key(key) {
                        Effect::None => {}
                        Effect::Quit => return Ok(()),
                        Effect::Execute(action) => {
                            model.message = "sending request".to_owned();
                            tokio::spawn(execute_and_report(action, target.clone(), outcome_sender.clone()));
                        }
                    }
                }
                // Any other event, such as a resize, only causes a redraw.
                Some(_) => {}
            },
        }
    }
}

/// Waits for the next tick, and then fetches a snapshot. Also hands `poller` and `ticks` back to the caller. The caller
/// needs them for the next refresh, and cannot borrow them again while it holds this future.
async fn refresh_after_tick<'a, 'b>(
    poller: &'a mut Poller<'b>,
    ticks: &'a mut tokio::time::Interval,
) -> (
    Result<Snapshot, String>,
    &'a mut Poller<'b>,
    &'a mut tokio::time::Interval,
) {
    ticks.tick().await;
    (poller.refresh().await, poller, ticks)
}

/// Reads terminal events on a separate thread, which exits when the receiver is dropped.
fn spawn_event_reader() -> mpsc::Receiver<Event> {
    let (sender, receiver) = mpsc::channel(16);
    std::thread::spawn(move || {
        while !sender.is_closed() {
            let event = match event::poll(KEYBOARD_POLL_INTERVAL) {
                Ok(false) => continue,
                Ok(true) => event::read(),
                Err(error) => Err(error),
            };
            // An error means that the terminal has closed.
            let Ok(event) = event else { break };
            if sender.blocking_send(event).is_err() {
                break;
            }
        }
    });
    receiver
}

async fn execute_and_report(action: Action, target: Target, outcome_sender: mpsc::Sender<String>) {
    let message = match execute(&action, &target).await {
        Ok(response) if response.unchanged => {
            format!("{}: no change was needed", action.subject)
        }
        Ok(response) => format!(
            "{}: stored by {} of {} nodes",
            action.subject,
            response.stored_by.len(),
            response.known_nodes
        ),
        Err(failure) => format!("{}: {failure}", action.subject),
    };
    // Sending fails only if the UI has exited.
    let _ = outcome_sender.send(message).await;
}

async fn execute(action: &Action, target: &Target) -> Result<v1::WriteOverrideResponse, Failure> {
    let mut client = Client::connect(target).await?;
    let comment = OVERRIDE_COMMENT.to_owned();
    let response = match (&action.subject, action.is_drain) {
        (Subject::Node(node), true) => {
            let request = client.request(v1::DrainNodeRequest {
                node_id: node.clone(),
                comment,
                ..Default::default()
            });
            into_message(client.admin.drain_node(request).await)
        }
        (Subject::Node(node), false) => {
            let request = client.request(v1::UndrainNodeRequest {
                node_id: node.clone(),
                comment,
                ..Default::default()
            });
            into_message(client.admin.undrain_node(request).await)
        }
        (Subject::Server { backend, server }, is_drain) => {
            let state = if is_drain {
                ServerState::Drain
            } else {
                ServerState::Ready
            };
            let request = client.request(v1::SetServerStateRequest {
                backend: backend.clone(),
                server: server.clone(),
                state: state.into(),
                comment,
                ..Default::default()
            });
            into_message(client.admin.set_server_state(request).await)
        }
        (Subject::Backend(name), _) => Err(Failure::invalid(format!(
            "{name}: a backend cannot be drained"
        ))),
    }?;
    response.require_commit()?;
    Ok(response)
}
