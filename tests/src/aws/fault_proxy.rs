//! An HTTP proxy that records AWS API calls and injects faults. It forwards calls to moto, the mock AWS server that the
//! tests use.

use std::io::{self, BufReader};
use std::net::{IpAddr, Ipv4Addr, Shutdown, SocketAddr, TcpListener, TcpStream};
use std::sync::{Arc, Condvar, Mutex, MutexGuard};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use super::http::{self, Message};

const ACCEPT_POLL_INTERVAL: Duration = Duration::from_millis(5);

/// The `Date` header of every response under [`AwsFault::ClockSkew`].
const SKEWED_DATE: &str = "Thu, 01 Jan 2099 12:00:00 GMT";

/// A fault that the proxy injects into API calls. A *page* is one response of a paginated call.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum AwsFault {
    /// Calls are forwarded unchanged.
    None,
    /// Connections are closed immediately.
    Down,
    /// Calls get no response until the fault changes.
    Hang,
    /// Pages after the first are truncated, but announce their full `Content-Length`.
    TruncatedPage,
    /// Pages after the first are truncated and have no `Content-Length`, so the HTTP client sees no error.
    SilentlyTruncatedPage,
    /// Pages after the first fail with `InternalError`.
    FailingPage,
    /// All calls fail with `RequestLimitExceeded`.
    Throttled,
    /// All calls fail with `UnauthorizedOperation`.
    Denied,
    /// `DisassociateAddress` fails with `UnauthorizedOperation`.
    DisassociateDenied,
    /// `AssociateAddress` calls get no response until the fault changes. Dry runs are not affected.
    AssociationsHeld,
    /// Auto Scaling calls fail with `AccessDenied`.
    AutoScalingDenied,
    /// `DescribeAvailabilityZones` fails with `UnauthorizedOperation`.
    ZonesDenied,
    /// `DescribeRegions` fails with `UnauthorizedOperation`.
    RegionsDenied,
    /// Calls to the `ap-*` regions fail with `UnauthorizedOperation`.
    AsiaDenied,
    /// `AssumeRole` fails with `AccessDenied`.
    RoleDenied,
    /// `AssumeRole` fails with `InternalFailure`.
    RoleFailing,
    /// All calls get an unrelated HTML page with status 200.
    CaptivePortal,
    /// Auto Scaling calls fail with `ExpiredToken` until the next `AssumeRole`.
    AutoScalingExpired,
    /// Calls with the access key `OLDSESSION` fail: with `RequestExpired` in EC2, and `ExpiredToken` in other services.
    OldSessionExpired,
    /// `DescribeSpotInstanceRequests` fails with `UnauthorizedOperation`.
    SpotDenied,
    /// The server's date is in 2099, and requests signed for another day fail with `AuthFailure`.
    ClockSkew,
}

impl AwsFault {
    /// Returns whether this fault makes the call fail with `UnauthorizedOperation`. The request's `authorization`
    /// header contains the region.
    fn denies(self, action: &str, authorization: &str) -> bool {
        match self {
            Self::Denied => true,
            Self::AsiaDenied => authorization.contains("/ap-"),
            Self::DisassociateDenied => action == "DisassociateAddress",
            Self::ZonesDenied => action == "DescribeAvailabilityZones",
            Self::RegionsDenied => action == "DescribeRegions",
            Self::SpotDenied => action == "DescribeSpotInstanceRequests",
            _ => false,
        }
    }
}

/// An API call that the proxy received, whether or not it was forwarded.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RecordedCall {
    /// The API action, such as `DescribeInstances`.
    pub action: String,
    pub received_at: Instant,
    /// The time until the response, or `None` if there has been none.
    pub response_time: Option<Duration>,
}

/// A running proxy. Dropping it closes the listener and all connections.
#[derive(Debug)]
pub struct FaultProxy {
    address: SocketAddr,
    shared: Arc<Shared>,
    accept_thread: Option<JoinHandle<()>>,
}

#[derive(Debug)]
struct Shared {
    upstream: SocketAddr,
    state: Mutex<State>,
    /// Notified when the fault changes or the proxy stops.
    changed: Condvar,
}

#[derive(Debug)]
struct State {
    fault: AwsFault,
    is_stopped: bool,
    calls: Vec<RecordedCall>,
    /// Handles to the accepted connections, kept to close them in an outage or on drop.
    connections: Vec<TcpStream>,
}

impl FaultProxy {
    /// Starts a proxy for `upstream` on an ephemeral loopback port.
    ///
    /// # Panics
    /// Panics if no port can be bound.
    pub fn start(upstream: SocketAddr) -> Self {
        Self::start_at(Ipv4Addr::LOCALHOST.into(), upstream)
    }

    /// Starts a proxy for `upstream` on an ephemeral port of `address`.
    ///
    /// # Panics
    /// Panics if `address` is not local.
    pub fn start_at(address: IpAddr, upstream: SocketAddr) -> Self {
        let listener = TcpListener::bind((address, 0)).expect("an ephemeral port should be free");
        listener
            .set_nonblocking(true)
            .expect("listener should support non-blocking mode");
        let address = listener
            .local_addr()
            .expect("listener should have a local address");
        let state = State {
            fault: AwsFault::None,
            is_stopped: false,
            calls: Vec::new(),
            connections: Vec::new(),
        };
        let shared = Arc::new(Shared {
            upstream,
            state: Mutex::new(state),
            changed: Condvar::new(),
        });
        let thread_shared = shared.clone();
        let accept_thread = std::thread::spawn(move || accept(&listener, &thread_shared));
        Self {
            address,
            shared,
            accept_thread: Some(accept_thread),
        }
    }

    /// Returns the value for `AWS_ENDPOINT_URL`.
    pub fn endpoint(&self) -> String {
        format!("http://{}", self.address)
    }

    /// Sets the fault. It applies to future calls, and to calls that the previous fault is still blocking.
    pub fn set_fault(&self, fault: AwsFault) {
        let mut state = self.shared.state();
        state.fault = fault;
        if fault == AwsFault::Down {
            close_connections(&mut state);
        }
        self.shared.changed.notify_all();
    }

    /// Returns the actions called so far, such as `DescribeInstances`, in order and including failed calls.
    pub fn actions(&self) -> Vec<String> {
        let calls = self.calls();
        calls.into_iter().map(|call| call.action).collect()
    }

    pub fn calls(&self) -> Vec<RecordedCall> {
        self.shared.state().calls.clone()
    }

    pub fn call_count(&self, action: &str) -> usize {
        let actions = self.actions();
        actions.iter().filter(|called| *called == action).count()
    }
}

impl Drop for FaultProxy {
    fn drop(&mut self) {
        let mut state = self.shared.state();
        state.is_stopped = true;
        close_connections(&mut state);
        drop(state);
        self.shared.changed.notify_all();
        if let Some(accept_thread) = self.accept_thread.take() {
            let _ = accept_thread.join();
        }
    }
}

impl Shared {
    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().expect("mutex should not be poisoned")
    }

    /// Records a call and returns its index.
    fn record_call(&self, action: String) -> usize {
        let calls = &mut self.state().calls;
        calls.push(RecordedCall {
            action,
            received_at: Instant::now(),
            response_time: None,
        });
        calls.len() - 1
    }

    fn record_response(&self, index: usize) {
        let call = &mut self.state().calls[index];
        call.response_time = Some(call.received_at.elapsed());
    }

    /// Blocks while the fault is `Hang`. If `is_association` is set, also blocks while the fault is `AssociationsHeld`.
    /// Returns the fault that is in effect afterwards, or `None` if the proxy has stopped.
    fn wait_until_released(&self, is_association: bool) -> Option<AwsFault> {
        let mut state = self.state();
        let holds_call = |fault| {
            fault == AwsFault::Hang || (is_association && fault == AwsFault::AssociationsHeld)
        };
        while holds_call(state.fault) && !state.is_stopped {
            state = self
                .changed
                .wait(state)
                .expect("mutex should not be poisoned");
        }
        (!state.is_stopped).then_some(state.fault)
    }
}

fn close_connections(state: &mut State) {
    for connection in state.connections.drain(..) {
        let _ = connection.shutdown(Shutdown::Both);
    }
}

/// Accepts connections until the proxy is stopped.
///
/// The loop polls, because a blocking `accept` could not be stopped reliably. `drop` could wake it only by connecting
/// to the listener, and the listener's network namespace may be gone by then.
fn accept(listener: &TcpListener, shared: &Arc<Shared>) {
    loop {
        let accepted = listener.accept();
        let mut state = shared.state();
        if state.is_stopped {
            return;
        }
        match accepted {
            // Dropping the connection closes it.
            Ok(_) if state.fault == AwsFault::Down => {}
            Ok((connection, _)) => {
                state.connections.extend(connection.try_clone());
                drop(state);
                let shared = shared.clone();
                std::thread::spawn(move || serve(connection, &shared));
            }
            // No connection is pending.
            Err(_) => {
                let result = shared.changed.wait_timeout(state, ACCEPT_POLL_INTERVAL);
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
        let is_association = action == "AssociateAddress" && parameter("DryRun").is_none();
        let signed_at = request.header("x-amz-date").unwrap_or_default();
        // A client that has adjusted its clock to the server's `Date` header signs requests with `SKEWED_DATE`.
        let is_signed_for_skewed_date = signed_at.starts_with("20990101T");
        let authorization = request.header("authorization").unwrap_or_default();
        // The header names the access key and the service for which the request was signed.
        let is_old_session = authorization.contains("OLDSESSION");
        let is_ec2 = authorization.contains("/ec2/");
        let is_later_page = parameter("NextToken").is_some();

        let call_index = shared.record_call(action.clone());
        let forward = || http::exchange(shared.upstream, &request);
        let Some(fault) = shared.wait_until_released(is_association) else {
            break;
        };
        let is_denied = fault.denies(&action, authorization);
        // `break` closes the connection. If the fault does not apply to this call, the last arm forwards the call.
        match fault {
            AwsFault::Down => break,
            AwsFault::TruncatedPage if is_later_page => {
                let page = forward()?;
                page.write_truncated(&mut connection, page.body.len() / 2)?;
                break;
            }
            AwsFault::SilentlyTruncatedPage if is_later_page => {
                let page = forward()?;
                let cut_offset = end_of_first_instance(&page.body);
                page.write_until_closed(&mut connection, cut_offset)?;
                break;
            }
            AwsFault::FailingPage if is_later_page => {
                ec2_error(500, "InternalError").write(&mut connection)?;
            }
            AwsFault::Throttled => ec2_error(503, "RequestLimitExceeded").write(&mut connection)?,
            _ if is_denied => ec2_error(403, "UnauthorizedOperation").write(&mut connection)?,
            AwsFault::AutoScalingDenied if is_auto_scaling => {
                query_error(403, "AccessDenied").write(&mut connection)?;
            }
            AwsFault::OldSessionExpired if is_old_session => match is_ec2 {
                true => ec2_error(400, "RequestExpired").write(&mut connection)?,
                false => query_error(403, "ExpiredToken").write(&mut connection)?,
            },
            AwsFault::RoleDenied if is_assume_role => {
                query_error(403, "AccessDenied").write(&mut connection)?;
            }
            AwsFault::RoleFailing if is_assume_role => {
                query_error(500, "InternalFailure").write(&mut connection)?;
            }
            AwsFault::CaptivePortal => {
                xml_response(
                    200,
                    "<html><body>Sign in to the hotel's network</body></html>",
                )
                .write(&mut connection)?;
            }
            AwsFault::AutoScalingExpired if is_assume_role => {
                // The client is renewing its expired credentials, which ends the fault.
                shared.state().fault = AwsFault::None;
                forward()?.write(&mut connection)?;
            }
            AwsFault::AutoScalingExpired if is_auto_scaling => {
                query_error(403, "ExpiredToken").write(&mut connection)?;
            }
            AwsFault::ClockSkew => {
                let mut response = match is_signed_for_skewed_date {
                    true => forward()?,
                    false => ec2_error(401, "AuthFailure"),
                };
                response
                    .headers
                    .retain(|header| !header.starts_with("Date:"));
                response.headers.push(format!("Date: {SKEWED_DATE}"));
                response.write(&mut connection)?;
            }
            _ => forward()?.write(&mut connection)?,
        }
        shared.record_response(call_index);
    }
    let _ = connection.shutdown(Shutdown::Both);
    Ok(())
}

/// Returns the offset just past the first EC2 instance in `body`. A page that is cut there looks like the start of a
/// valid, shorter page.
fn end_of_first_instance(body: &[u8]) -> usize {
    let text = String::from_utf8_lossy(body);
    let end_tag = "</instancesSet>";
    text.find(end_tag)
        .map_or(body.len() / 2, |index| index + end_tag.len())
}

fn xml_response(status: u16, body: &str) -> Message {
    Message {
        start_line: format!("HTTP/1.1 {status} Injected"),
        headers: vec!["Content-Type: text/xml".to_owned()],
        body: body.as_bytes().to_vec(),
    }
}

fn ec2_error(status: u16, code: &str) -> Message {
    xml_response(
        status,
        &format!(
            "<Response><Errors><Error><Code>{code}</Code><Message>fault injected by the test</Message></Error></Errors><RequestID>0</RequestID></Response>"
        ),
    )
}

/// Builds an error response in the Query API format, which Auto Scaling and STS use. EC2 has its own format.
fn query_error(status: u16, code: &str) -> Message {
    let error = format!(
        "<Error><Type>Sender</Type><Code>{code}</Code><Message>fault injected by the test</Message></Error>"
    );
    xml_response(status, &format!("<ErrorResponse>{error}</ErrorResponse>"))
}
