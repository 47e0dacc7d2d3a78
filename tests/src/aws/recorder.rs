//! A proxy in front of the mock Route 53 server that records each change batch and its sender.
//!
//! Batches are forwarded one at a time, so the recorded order is the server's order. Calls can be forwarded, dropped or
//! held depending on their source address.
//!
//! Each DNS name that the fleet publishes has an *ownership record*. This is a TXT record at `_hafleet.<name>` with the
//! writer's fleet, term, node ID and sequence number.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, BufReader};
use std::net::{IpAddr, Shutdown, SocketAddr, TcpListener, TcpStream};
use std::sync::{Arc, Condvar, Mutex, MutexGuard};
use std::time::{Duration, Instant};

use super::http::{self, Message};
use super::moto::element_texts;

const ACCEPT_POLL_INTERVAL: Duration = Duration::from_millis(10);

/// How the recorder handles calls from one address.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ForwardingMode {
    Forward,
    /// Connections are closed without a response.
    Disconnect,
    /// Change batches are held until the mode changes, even if their sender has exited.
    HoldBatches,
}

/// A change batch that reached the server, and its result.
#[derive(Debug, Clone)]
pub struct RecordedBatch {
    pub sender: IpAddr,
    pub responded_at: Instant,
    /// Whether the server applied the batch. It applies either all changes or none.
    pub is_applied: bool,
    pub changes: Vec<RecordedChange>,
}

#[derive(Debug, Clone)]
pub struct RecordedChange {
    /// `CREATE`, `DELETE` or `UPSERT`.
    pub action: String,
    /// The name of the record set, without the trailing dot.
    pub name: String,
    pub record_type: String,
    pub values: Vec<String>,
}

/// A recording proxy. Its listeners close on drop.
#[derive(Debug)]
pub struct Route53Recorder {
    shared: Arc<Shared>,
}

#[derive(Debug)]
struct Shared {
    upstream: SocketAddr,
    /// The recorded batches. The lock is held while a batch is in flight to the server, which serializes batches.
    batches: Mutex<Vec<RecordedBatch>>,
    state: Mutex<State>,
    /// Notified when a mode changes or the recorder stops.
    changed: Condvar,
}

#[derive(Debug)]
struct State {
    modes: BTreeMap<IpAddr, ForwardingMode>,
    /// The senders whose batches are currently held.
    held_senders: Vec<IpAddr>,
    call_count: usize,
    is_stopped: bool,
}

impl Route53Recorder {
    /// Creates a recorder for the server at `endpoint`, which must be `http://IP:PORT`. It has no listeners yet.
    pub fn new(endpoint: &str) -> Self {
        let upstream = endpoint.trim_start_matches("http://").parse();
        let state = State {
            modes: BTreeMap::new(),
            held_senders: Vec::new(),
            call_count: 0,
            is_stopped: false,
        };
        let shared = Shared {
            upstream: upstream.expect("address should be IP:PORT"),
            batches: Mutex::default(),
            state: Mutex::new(state),
            changed: Condvar::new(),
        };
        Self {
            shared: Arc::new(shared),
        }
    }

    /// Binds a listener for [`Self::serve`] on an ephemeral port of `address`, in the calling thread's network
    /// namespace.
    ///
    /// # Panics
    /// Panics if `address` is not local.
    pub fn bind(address: IpAddr) -> TcpListener {
        let listener = TcpListener::bind((address, 0)).expect("an ephemeral port should be free");
        listener
            .set_nonblocking(true)
            .expect("listener should support non-blocking mode");
        listener
    }

    /// Starts accepting connections on `listener`, and returns the value for `AWS_ENDPOINT_URL`. Upstream connections
    /// originate in the calling thread's network namespace.
    ///
    /// # Panics
    /// Panics if the listener has no local address.
    pub fn serve(&self, listener: TcpListener) -> String {
        let address = listener
            .local_addr()
            .expect("listener should have a local address");
        let shared = Arc::clone(&self.shared);
        std::thread::spawn(move || accept(&listener, &shared));
        format!("http://{address}")
    }

    /// Sets the mode for future calls from `address` and for calls that are being held.
    pub fn set_mode(&self, address: impl Into<IpAddr>, mode: ForwardingMode) {
        let modes = &mut self.shared.state().modes;
        modes.insert(address.into(), mode);
        self.shared.changed.notify_all();
    }

    /// Returns the number of API calls, including reads.
    pub fn call_count(&self) -> usize {
        self.shared.state().call_count
    }

    pub fn last_applied(&self) -> Option<RecordedBatch> {
        let mut batches = self.batches().into_iter().rev();
        batches.find(|batch| batch.is_applied)
    }

    pub fn is_holding(&self, address: impl Into<IpAddr>) -> bool {
        self.shared.state().held_senders.contains(&address.into())
    }

    /// Returns all batches that reached the server, in order.
    pub fn batches(&self) -> Vec<RecordedBatch> {
        self.shared.batches().clone()
    }

    /// Asserts that no write of a superseded leader was applied. For each DNS name, the applied batches must satisfy:
    ///
    /// - Every batch that changes the name also changes its ownership record.
    /// - A batch deletes the same value of the ownership record that the previous batch created.
    /// - The term never decreases, and each term has only one writer.
    /// - No value of the ownership record is reused.
    #[track_caller]
    pub fn assert_fenced(&self) {
        let batches = self.batches();
        let mut current_value_by_name: BTreeMap<&str, &str> = BTreeMap::new();
        let mut seen_values = BTreeSet::new();
        for batch in batches.iter().filter(|batch| batch.is_applied) {
            let ownership_value = |action: &str, name: &str| {
                let mut changes = batch.changes.iter();
                let change = changes.find(|change| change.is_ownership_change(name, action));
                change.and_then(|change| change.values.first())
            };
            let names: BTreeSet<_> = batch
                .changes
                .iter()
                .map(RecordedChange::published_name)
                .collect();
            for name in names {
                // A writer replaces the ownership record by deleting the old value and creating the new one.
                let before = ownership_value("DELETE", name).map(String::as_str);
                let after = ownership_value("CREATE", name).map(String::as_str);
                assert_eq!(
                    before,
                    current_value_by_name.get(name).copied(),
                    "{name} in {batches:#?}"
                );
                assert!(
                    before.is_some() || after.is_some(),
                    "{name} changed without its ownership record: {batch:#?}"
                );
                if let (Some(before), Some(after)) = (before, after) {
                    assert_valid_successor(before, after);
                }
                match after {
                    Some(after) => {
                        assert!(
                            seen_values.insert((name, after)),
                            "ownership value {after} was reused"
                        );
                        current_value_by_name.insert(name, after);
                    }
                    None => drop(current_value_by_name.remove(name)),
                }
            }
        }
        assert!(!seen_values.is_empty(), "nothing was written: {batches:#?}");
    }
}

impl Drop for Route53Recorder {
    fn drop(&mut self) {
        self.shared.state().is_stopped = true;
        self.shared.changed.notify_all();
    }
}

impl RecordedBatch {
    /// Returns the term and leader in the ownership record that the batch creates, if any.
    pub fn term_and_leader(&self) -> Option<(u64, &str)> {
        let creates_ownership =
            |change: &&RecordedChange| change.record_type == "TXT" && change.action != "DELETE";
        let ownership = self
            .changes
            .iter()
            .find(creates_ownership)?
            .values
            .first()?;
        let term = ownership_field(ownership, "term").parse().ok()?;
        Some((term, ownership_field(ownership, "leader")))
    }

    /// Returns the addresses that the batch sets for `name`, or `None` if it sets none.
    pub fn addresses(&self, name: &str) -> Option<Vec<IpAddr>> {
        let mut changes = self.changes.iter();
        let created = changes.find(|change| {
            change.record_type == "A" && change.action != "DELETE" && change.name == name
        })?;
        let values = created.values.iter();
        Some(values.filter_map(|value| value.parse().ok()).collect())
    }
}

impl RecordedChange {
    /// Returns the record's name, without the `_hafleet.` prefix of an ownership record.
    pub fn published_name(&self) -> &str {
        self.name.strip_prefix("_hafleet.").unwrap_or(&self.name)
    }

    fn is_ownership_change(&self, name: &str, action: &str) -> bool {
        self.record_type == "TXT"
            && self.action == action
            && self.name.strip_prefix("_hafleet.") == Some(name)
    }
}

/// Asserts that the ownership value `after` may replace `before`.
#[track_caller]
fn assert_valid_successor(before: &str, after: &str) {
    let numeric_field = |text: &str, name: &str| {
        ownership_field(text, name)
            .parse::<u64>()
            .unwrap_or_default()
    };
    let (old_term, new_term) = (numeric_field(before, "term"), numeric_field(after, "term"));
    assert!(
        new_term >= old_term,
        "the term decreased: {after:?} replaced {before:?}"
    );
    let is_same_writer = ownership_field(before, "leader") == ownership_field(after, "leader");
    assert!(
        new_term > old_term || is_same_writer,
        "two writers in one term: {after:?} replaced {before:?}"
    );
    assert!(numeric_field(after, "sequence") > numeric_field(before, "sequence"));
    assert_eq!(
        ownership_field(before, "fleet"),
        ownership_field(after, "fleet")
    );
}

/// Returns one field of an ownership record, or an empty string if the field is absent.
fn ownership_field<'a>(ownership: &'a str, name: &str) -> &'a str {
    let fields = ownership.trim_matches('"').split(',');
    fields
        .filter_map(|field| field.split_once('='))
        .find_map(|(key, value)| (key == name).then_some(value))
        .unwrap_or_default()
}

impl Shared {
    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().expect("mutex should not be poisoned")
    }

    fn batches(&self) -> MutexGuard<'_, Vec<RecordedBatch>> {
        self.batches.lock().expect("mutex should not be poisoned")
    }

    fn mode(&self, sender: IpAddr) -> ForwardingMode {
        self.state().mode(sender)
    }

    /// Blocks while the mode of `sender` is [`ForwardingMode::HoldBatches`], unless the recorder stops.
    fn wait_while_held(&self, sender: IpAddr) {
        let mut state = self.state();
        if state.mode(sender) != ForwardingMode::HoldBatches {
            return;
        }
        state.held_senders.push(sender);
        while state.mode(sender) == ForwardingMode::HoldBatches && !state.is_stopped {
            state = self
                .changed
                .wait(state)
                .expect("mutex should not be poisoned");
        }
        if let Some(index) = state.held_senders.iter().position(|held| *held == sender) {
            state.held_senders.swap_remove(index);
        }
    }

    fn forward_batch(&self, sender: IpAddr, request: &Message) -> io::Result<Message> {
        let changes = parse_changes(&String::from_utf8_lossy(&request.body));
        let mut batches = self.batches();
        let response = http::exchange(self.upstream, request)?;
        batches.push(RecordedBatch {
            sender,
            responded_at: Instant::now(),
            is_applied: response.start_line.contains(" 200 "),
            changes,
        });
        Ok(response)
    }
}

impl State {
    fn mode(&self, sender: IpAddr) -> ForwardingMode {
        self.modes
            .get(&sender)
            .copied()
            .unwrap_or(ForwardingMode::Forward)
    }
}

fn accept(listener: &TcpListener, shared: &Arc<Shared>) {
    loop {
        match listener.accept() {
            Ok((connection, sender)) => {
                let shared = Arc::clone(shared);
                std::thread::spawn(move || serve_connection(&connection, sender.ip(), &shared));
            }
            Err(_) => {
                // No connection is pending on the non-blocking listener.
                let state = shared.state();
                let result = shared.changed.wait_timeout(state, ACCEPT_POLL_INTERVAL);
                let (state, _) = result.expect("mutex should not be poisoned");
                if state.is_stopped {
                    return;
                }
            }
        }
    }
}

/// Serves one client connection until it closes. The caller ignores errors, which usually mean a closed connection.
fn serve_connection(connection: &TcpStream, sender: IpAddr, shared: &Shared) -> io::Result<()> {
    connection.set_nonblocking(false)?;
    let mut requests = BufReader::new(connection.try_clone()?);
    let mut writer = connection.try_clone()?;
    while let Some(request) = Message::read(&mut requests)? {
        shared.state().call_count += 1;
        let is_batch =
            request.start_line.starts_with("POST ") && request.start_line.contains("/rrset");
        if is_batch {
            shared.wait_while_held(sender);
        }
        if shared.mode(sender) == ForwardingMode::Disconnect {
            break;
        }
        let response = match is_batch {
            true => shared.forward_batch(sender, &request)?,
            false => http::exchange(shared.upstream, &request)?,
        };
        response.write(&mut writer)?;
    }
    connection.shutdown(Shutdown::Both)
}

fn parse_changes(body: &str) -> Vec<RecordedChange> {
    let changes = element_texts(body, "Change");
    let changes = changes.iter().map(|change| {
        let first_text = |name: &str| {
            element_texts(change, name)
                .into_iter()
                .next()
                .unwrap_or_default()
        };
        let values = element_texts(change, "Value").into_iter();
        RecordedChange {
            action: first_text("Action"),
            name: first_text("Name").trim_end_matches('.').to_owned(),
            record_type: first_text("Type"),
            values: values.map(|value| value.replace("&quot;", "\"")).collect(),
        }
    });
    changes.collect()
}
