//! An HTTP proxy in front of moto that records API calls and injects faults.

use std::io::{self, BufReader};
use std::net::{IpAddr, Ipv4Addr, Shutdown, SocketAddr, TcpListener, TcpStream};
use std::sync::{Arc, Condvar, Mutex, MutexGuard};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use super::http::{self, Message};

/// How often the listener polls for connections and for shutdown.
const TICK: Duration = Duration::from_millis(5);

/// The server's time under [`AwsFault::ClockSkew`].
const THERE_IS: &str = "Thu, 01 Jan 2099 12:00:00 GMT";

/// A fault that the proxy injects into API calls.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Fault {
    /// Calls are forwarded unchanged.
    None,
    /// Connections are closed immediately.
    Down,
    /// Calls get no response until the fault changes.
    Slow,
    /// Pages after the first are truncated, but announce their full `Content-Length`.
    HalfPage,
    /// Pages after the first are truncated and have no `Content-Length`, so that HTTP cannot detect it.
    HalfPageUnnoticed,
    /// Pages after the first fail with `InternalError`.
    FailingPage,
    /// All calls fail with `RequestLimitExceeded`.
    Throttled,
    /// All calls fail with `UnauthorizedOperation`.
    Denied,
    /// `DisassociateAddress` fails with `UnauthorizedOperation`.
    ReleaseDenied,
    /// `AssociateAddress` calls are held until the fault changes.
    AssociationsHeld,
    /// Auto Scaling calls fail with `AccessDenied`.
    AutoScalingDenied,
    /// `DescribeRegions` fails with `UnauthorizedOperation`.
    RegionsDenied,
    /// Calls to the `ap-*` regions fail with `UnauthorizedOperation`.
    AsiaDenied,
    /// `AssumeRole` fails with `AccessDenied`.
    RoleDenied,
    /// `AssumeRole` fails with `InternalFailure`.
    RoleFailing,
    /// All calls get an unrelated HTML page with status 200.
    OtherPage,
    /// Auto Scaling calls fail with `ExpiredToken` until the next `AssumeRole`.
    AutoScalingExpired,
    /// The access key `OLDSESSION` has expired. EC2 reports that as `RequestExpired`, and other services as `ExpiredToken`.
    OldSessionExpired,
    /// `DescribeSpotInstanceRequests` fails with `UnauthorizedOperation`.
    SpotDenied,
    /// The server's date is in 2099, and requests signed for another day fail with `AuthFailure`.
    OtherClock,
}

impl Fault {
    /// Returns whether EC2 responds with `UnauthorizedOperation`. The `authorization` header contains the region.
    fn denies(self, action: &str, authorization: &str) -> bool {
        match self {
            Self::Denied => true,
            Self::AsiaDenied => authorization.contains("/ap-"),
            Self::ReleaseDenied => action == "DisassociateAddress",
            Self::RegionsDenied => action == "DescribeRegions",
            Self::SpotDenied => action == "DescribeSpotInstanceRequests",
            _ => false,
        }
    }
}

/// An API call that the proxy received, whether or not it was forwarded.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Call {
    /// The API action, such as `DescribeInstances`.
    pub action: String,
    /// The time at which the complete request had arrived.
    pub at: Instant,
    /// The time until the response, or `None` if there has been none.
    pub answered_after: Option<Duration>,
}

/// A running proxy. Dropping it closes the listener and all connections.
#[derive(Debug)]
pub struct Gate {
    address: SocketAddr,
    shared: Arc<Shared>,
    listening: Option<JoinHandle<()>>,
}

#[derive(Debug)]
struct Shared {
    behind: SocketAddr,
    state: Mutex<State>,
    changed: Condvar,
}

#[derive(Debug)]
struct State {
    fault: Fault,
    is_over: bool,
    calls: Vec<Call>,
    connections: Vec<TcpStream>,
}

impl Gate {
    /// Starts a proxy for `upstream` on an ephemeral loopback port.
    ///
    /// # Panics
    /// Panics if no port can be bound.
    pub fn before(upstream: SocketAddr) -> Self {
        Self::at(Ipv4Addr::LOCALHOST.into(), upstream)
    }

    /// Starts a proxy for `upstream` on an ephemeral port of `address`.
    ///
    /// # Panics
    /// Panics if `address` is not local.
    pub fn at(address: IpAddr, upstream: SocketAddr) -> Self {
        let listener = TcpListener::bind((address, 0)).expect("an ephemeral port should be free");
        listener
            .set_nonblocking(true)
            .expect("listener should support non-blocking mode");
        let address = listener.local_addr().expect("listener should have a local address");
        let state = State {
            fault: Fault::None,
            is_over: false,
            calls: Vec::new(),
            connections: Vec::new(),
        };
        let shared = Arc::new(Shared {
            behind: upstream,
            state: Mutex::new(state),
            changed: Condvar::new(),
        });
        let thread_shared = shared.clone();
        let accept_thread = std::thread::spawn(move || accept(&listener, &thread_shared));
        Self {
            address,
            shared,
            listening: Some(accept_thread),
        }
    }

    /// Returns the value for `AWS_ENDPOINT_URL`.
    pub fn endpoint(&self) -> String {
        format!("http://{}", self.address)
    }

    /// Sets the fault for future calls and for calls that are being held.
    pub fn set(&self, fault: Fault) {
        let mut state = self.shared.state();
        state.fault = fault;
        if fault == Fault::Down {
            close_all(&mut state);
        }
        self.shared.changed.notify_all();
    }

    /// Returns the actions called so far, such as `DescribeInstances`, in order and including failed calls.
    pub fn actions(&self) -> Vec<String> {
        let calls = self.calls();
        calls.into_iter().map(|call| call.action).collect()
    }

    /// Returns the calls so far with their timing.
    pub fn calls(&self) -> Vec<Call> {
        self.shared.state().calls.clone()
    }

    /// Returns how many times `action` was called.
    pub fn count(&self, action: &str) -> usize {
        let actions = self.actions();
        actions.iter().filter(|called| *called == action).count()
    }
}

impl Drop for Gate {
    fn drop(&mut self) {
        let mut state = self.shared.state();
        state.is_over = true;
        close_all(&mut state);
        drop(state);
        self.shared.changed.notify_all();
        if let Some(accept_thread) = self.listening.take() {
            let _ = accept_thread.join();
        }
    }
}

impl Shared {
    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().expect("mutex should not be poisoned")
    }

    /// Records a call and returns its index.
    fn note(&self, action: String) -> usize {
        let calls = &mut self.state().calls;
        calls.push(Call {
            action,
            at: Instant::now(),
            answered_after: None,
        });
        calls.len() - 1
    }

    fn note_answer(&self, index: usize) {
        let call = &mut self.state().calls[index];
        call.answered_after = Some(call.at.elapsed());
    }

    /// Returns the current fault, blocking while that fault holds the call. Returns `None` once the proxy is stopped.
    fn fault(&self, is_association: bool) -> Option<Fault> {
        let mut state = self.state();
        let holds_call =
            |fault| fault == Fault::Slow || (is_association && fault == Fault::AssociationsHeld);
        while holds_call(state.fault) && !state.is_over {
            state = self.changed.wait(state).expect("mutex should not be poisoned");
        }
        (!state.is_over).then_some(state.fault)
    }
}

fn close_all(state: &mut State) {
    for connection in state.connections.drain(..) {
        let _ = connection.shutdown(Shutdown::Both);
    }
}

/// Accepts connections until the proxy is stopped. The loop polls, because its network namespace may be gone by then,
/// so that no connection could wake it.
fn accept(listener: &TcpListener, shared: &Arc<Shared>) {
    loop {
        let accepted = listener.accept();
        let mut state = shared.state();
        if state.is_over {
            return;
        }
        match accepted {
            Ok(_) if state.fault == Fault::Down => {}
            Ok((connection, _)) => {
                state.connections.extend(connection.try_clone());
                drop(state);
                let shared = shared.clone();
                std::thread::spawn(move || serve(connection, &shared));
            }
            Err(_) => {
                let result = shared.changed.wait_timeout(state, TICK);
                drop(result.expect("mutex should not be poisoned"));
            }
        }
    }
}

/// Serves one connection until either side closes it. An error means that the peer closed it.
fn serve(mut connection: TcpStream, shared: &Shared) -> io::Result<()> {
    connection.set_nonblocking(false)?;
    let mut requests = BufReader::new(connection.try_clone()?);
    while let Some(request) = Message::read(&mut requests)? {
        let body = String::from_utf8_lossy(&request.body).into_owned();
        let parameter = |name: &str| {
            let mut pairs = body.split('&').filter_map(|pair| pair.split_once('='));
            pairs.find_map(|(key, value)| (key == name).then(|| value.to_owned()))
        };
        let action = parameter("Action").unwrap_or_default();
        let is_auto_scaling = action.contains("AutoScaling");
        let is_assume_role = action == "AssumeRole";
        let is_association = action == "AssociateAddress";
        let signed_at = request.header("x-amz-date").unwrap_or_default();
        let has_server_date = signed_at.starts_with("20990101T");
        let authorization = request.header("authorization").unwrap_or_default();
        let is_old_session = authorization.contains("OLDSESSION");
        let is_ec2 = authorization.contains("/ec2/");
        let call_index = shared.note(action.clone());
        let is_later_page = parameter("NextToken").is_some();
        let forward = || http::exchange(shared.behind, &request);
        let Some(fault) = shared.fault(is_association) else {
            break;
        };
        let is_denied = fault.denies(&action, authorization);
        match fault {
            Fault::Down => break,
            Fault::HalfPage if is_later_page => {
                let page = forward()?;
                page.write_part(&mut connection, page.body.len() / 2)?;
                break;
            }
            Fault::HalfPageUnnoticed if is_later_page => {
                let page = forward()?;
                let half = after_an_instance(&page.body);
                page.write_until_closed(&mut connection, half)?;
                break;
            }
            Fault::FailingPage if is_later_page => {
                failure(500, "InternalError").write(&mut connection)?;
            }
            Fault::Throttled => failure(503, "RequestLimitExceeded").write(&mut connection)?,
            _ if is_denied => failure(403, "UnauthorizedOperation").write(&mut connection)?,
            Fault::AutoScalingDenied if is_auto_scaling => {
                other_failure(403, "AccessDenied").write(&mut connection)?;
            }
            Fault::OldSessionExpired if is_old_session => match is_ec2 {
                true => failure(400, "RequestExpired").write(&mut connection)?,
                false => other_failure(403, "ExpiredToken").write(&mut connection)?,
            },
            Fault::RoleDenied if is_assume_role => {
                other_failure(403, "AccessDenied").write(&mut connection)?;
            }
            Fault::RoleFailing if is_assume_role => {
                other_failure(500, "InternalFailure").write(&mut connection)?;
            }
            Fault::OtherPage => {
                answer(
                    200,
                    "<html><body>Sign in to the hotel's network</body></html>",
                )
                .write(&mut connection)?;
            }
            Fault::AutoScalingExpired if is_assume_role => {
                shared.state().fault = Fault::None;
                forward()?.write(&mut connection)?;
            }
            Fault::AutoScalingExpired if is_auto_scaling => {
                other_failure(403, "ExpiredToken").write(&mut connection)?;
            }
            Fault::OtherClock => {
                let mut response = match has_server_date {
                    true => forward()?,
                    false => failure(401, "AuthFailure"),
                };
                response.headers.retain(|header| !header.starts_with("Date:"));
                response.headers.push(format!("Date: {THERE_IS}"));
                response.write(&mut connection)?;
            }
            _ => forward()?.write(&mut connection)?,
        }
        shared.note_answer(call_index);
    }
    let _ = connection.shutdown(Shutdown::Both);
    Ok(())
}

/// Returns the offset just past the first instance, so that the truncated body looks like the start of a shorter page.
fn after_an_instance(body: &[u8]) -> usize {
    let text = String::from_utf8_lossy(body);
    let end_tag = "</instancesSet>";
    text.find(end_tag).map_or(body.len() / 2, |index| index + end_tag.len())
}

fn answer(status: u16, body: &str) -> Message {
    Message {
        first: format!("HTTP/1.1 {status} Said"),
        headers: vec!["Content-Type: text/xml".to_owned()],
        body: body.as_bytes().to_vec(),
    }
}

/// Builds an error response in EC2's format.
fn failure(status: u16, code: &str) -> Message {
    answer(
        status,
        &format!(
            "<Response><Errors><Error><Code>{code}</Code><Message>as the test wants it</Message></Error></Errors><RequestID>0</RequestID></Response>"
        ),
    )
}

/// Builds an error response in the format of the other Query API services.
fn other_failure(status: u16, code: &str) -> Message {
    let error = format!(
        "<Error><Type>Sender</Type><Code>{code}</Code><Message>as the test wants it</Message></Error>"
    );
    answer(status, &format!("<ErrorResponse>{error}</ErrorResponse>"))
}
