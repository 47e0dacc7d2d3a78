//! What stands between AWS and who asks: it lets calls pass, counts them, or answers them with a fault.

use std::io::{self, BufReader};
use std::net::{IpAddr, Ipv4Addr, Shutdown, SocketAddr, TcpListener, TcpStream};
use std::sync::{Arc, Condvar, Mutex, MutexGuard};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use super::http::{self, Message};

/// How often a gate looks whether it is over.
const TICK: Duration = Duration::from_millis(5);

/// The time there, where it is another than here.
const THERE_IS: &str = "Thu, 01 Jan 2099 12:00:00 GMT";

/// What becomes of calls.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Fault {
    /// They pass.
    None,
    /// Connections are closed as they come.
    Down,
    /// They are taken and not answered, until the fault is another.
    Slow,
    /// The second page of an answer ends in the middle, with the length of all of it.
    HalfPage,
    /// The same without a length, so that HTTP cannot tell.
    HalfPageUnnoticed,
    /// The second page is answered with `InternalError`.
    FailingPage,
    /// `RequestLimitExceeded`.
    Throttled,
    /// `UnauthorizedOperation`.
    Denied,
    /// `UnauthorizedOperation` for whoever takes an Elastic IP from somewhere.
    ReleaseDenied,
    /// Elastic IPs are put nowhere until the fault is another: the calls wait.
    AssociationsHeld,
    /// `UnauthorizedOperation` for Auto Scaling alone.
    AutoScalingDenied,
    /// `UnauthorizedOperation` for whoever asks for the regions.
    RegionsDenied,
    /// `UnauthorizedOperation` in all regions of Asia.
    AsiaDenied,
    /// `AccessDenied` for whoever wants to assume a role.
    RoleDenied,
    /// `InternalFailure` for whoever wants to assume a role.
    RoleFailing,
    /// A page of somebody else's, with 200.
    OtherPage,
    /// `ExpiredToken` of Auto Scaling, until somebody assumes a role.
    AutoScalingExpired,
    /// The access key `OLDSESSION` has expired. EC2 reports that as `RequestExpired`, and other services as `ExpiredToken`.
    OldSessionExpired,
    /// `UnauthorizedOperation` for `DescribeSpotInstanceRequests` only.
    SpotDenied,
    /// It is the year 2099 there, and whoever signs for another day is refused.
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

/// One call that came through, or did not.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Call {
    /// What was called, such as `DescribeInstances`.
    pub action: String,
    /// When all of it had come.
    pub at: Instant,
    /// How long it took until it was answered; none while it is not, and of those that never are.
    pub answered_after: Option<Duration>,
}

/// The gate. It goes when it is dropped, with all its connections.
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
    /// A gate in front of `behind`, on a port that the system chooses.
    ///
    /// # Panics
    /// When there is no port.
    pub fn before(behind: SocketAddr) -> Self {
        Self::at(Ipv4Addr::LOCALHOST.into(), behind)
    }

    /// The same at another address of where this runs.
    ///
    /// # Panics
    /// When that is no address of this place.
    pub fn at(address: IpAddr, behind: SocketAddr) -> Self {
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
            behind,
            state: Mutex::new(state),
            changed: Condvar::new(),
        });
        let accepting = shared.clone();
        let listening = std::thread::spawn(move || accept(&listener, &accepting));
        Self {
            address,
            shared,
            listening: Some(listening),
        }
    }

    /// What `AWS_ENDPOINT_URL` should be.
    pub fn endpoint(&self) -> String {
        format!("http://{}", self.address)
    }

    /// What becomes of calls from now on, also of those that wait for an answer.
    pub fn set(&self, fault: Fault) {
        let mut state = self.shared.state();
        state.fault = fault;
        if fault == Fault::Down {
            close_all(&mut state);
        }
        self.shared.changed.notify_all();
    }

    /// The actions that were called so far, such as `DescribeInstances`, in their order; those answered with faults too.
    pub fn actions(&self) -> Vec<String> {
        let calls = self.calls();
        calls.into_iter().map(|call| call.action).collect()
    }

    /// The same with their times.
    pub fn calls(&self) -> Vec<Call> {
        self.shared.state().calls.clone()
    }

    /// How often `action` was called.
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
        if let Some(listening) = self.listening.take() {
            let _ = listening.join();
        }
    }
}

impl Shared {
    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().expect("mutex should not be poisoned")
    }

    /// Notes a call that came; its number.
    fn note(&self, action: String) -> usize {
        let calls = &mut self.state().calls;
        calls.push(Call {
            action,
            at: Instant::now(),
            answered_after: None,
        });
        calls.len() - 1
    }

    fn note_answer(&self, number: usize) {
        let call = &mut self.state().calls[number];
        call.answered_after = Some(call.at.elapsed());
    }

    /// The fault of now; one that is [`Fault::Slow`] holds on to the caller, and [`Fault::AssociationsHeld`] to some. None when all is
    /// over.
    fn fault(&self, is_association: bool) -> Option<Fault> {
        let mut state = self.state();
        let holds =
            |fault| fault == Fault::Slow || (is_association && fault == Fault::AssociationsHeld);
        while holds(state.fault) && !state.is_over {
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

/// Lets in who comes, until all is over. It looks for that itself: the network that it is in may be gone by then, and with it
/// every way to wake it.
fn accept(listener: &TcpListener, shared: &Arc<Shared>) {
    loop {
        let came = listener.accept();
        let mut state = shared.state();
        if state.is_over {
            return;
        }
        match came {
            Ok(_) if state.fault == Fault::Down => {}
            Ok((connection, _)) => {
                state.connections.extend(connection.try_clone());
                drop(state);
                let shared = shared.clone();
                std::thread::spawn(move || serve(connection, &shared));
            }
            Err(_) => {
                let waited = shared.changed.wait_timeout(state, TICK);
                drop(waited.expect("mutex should not be poisoned"));
            }
        }
    }
}

/// Answers the calls of one connection until either side closes it. An error is the other side's closing.
fn serve(mut connection: TcpStream, shared: &Shared) -> io::Result<()> {
    connection.set_nonblocking(false)?;
    let mut requests = BufReader::new(connection.try_clone()?);
    while let Some(request) = Message::read(&mut requests)? {
        let body = String::from_utf8_lossy(&request.body).into_owned();
        let parameter = |name: &str| {
            let mut pairs = body.split('&').filter_map(|pair| pair.split_once('='));
            pairs.find_map(|(found, value)| (found == name).then(|| value.to_owned()))
        };
        let action = parameter("Action").unwrap_or_default();
        let is_auto_scaling = action.contains("AutoScaling");
        let is_assume_role = action == "AssumeRole";
        let is_association = action == "AssociateAddress";
        let signed_at = request.header("x-amz-date").unwrap_or_default();
        let is_of_today = signed_at.starts_with("20990101T");
        let authorization = request.header("authorization").unwrap_or_default();
        let is_old_session = authorization.contains("OLDSESSION");
        let is_ec2 = authorization.contains("/ec2/");
        let call = shared.note(action.clone());
        let is_later_page = parameter("NextToken").is_some();
        let pass = || http::exchange(shared.behind, &request);
        let Some(fault) = shared.fault(is_association) else {
            break;
        };
        let is_denied = fault.denies(&action, authorization);
        match fault {
            Fault::Down => break,
            Fault::HalfPage if is_later_page => {
                let whole = pass()?;
                whole.write_part(&mut connection, whole.body.len() / 2)?;
                break;
            }
            Fault::HalfPageUnnoticed if is_later_page => {
                let whole = pass()?;
                let half = after_an_instance(&whole.body);
                whole.write_until_closed(&mut connection, half)?;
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
                pass()?.write(&mut connection)?;
            }
            Fault::AutoScalingExpired if is_auto_scaling => {
                other_failure(403, "ExpiredToken").write(&mut connection)?;
            }
            Fault::OtherClock => {
                let mut said = match is_of_today {
                    true => pass()?,
                    false => failure(401, "AuthFailure"),
                };
                said.headers.retain(|header| !header.starts_with("Date:"));
                said.headers.push(format!("Date: {THERE_IS}"));
                said.write(&mut connection)?;
            }
            _ => pass()?.write(&mut connection)?,
        }
        shared.note_answer(call);
    }
    let _ = connection.shutdown(Shutdown::Both);
    Ok(())
}

/// Where the first instance of a page ends: up to there it is what a shorter page would be.
fn after_an_instance(body: &[u8]) -> usize {
    let text = String::from_utf8_lossy(body);
    let end = "</instancesSet>";
    text.find(end).map_or(body.len() / 2, |at| at + end.len())
}

fn answer(status: u16, body: &str) -> Message {
    Message {
        first: format!("HTTP/1.1 {status} Said"),
        headers: vec!["Content-Type: text/xml".to_owned()],
        body: body.as_bytes().to_vec(),
    }
}

/// As EC2 writes it.
fn failure(status: u16, code: &str) -> Message {
    answer(
        status,
        &format!(
            "<Response><Errors><Error><Code>{code}</Code><Message>as the test wants it</Message></Error></Errors><RequestID>0</RequestID></Response>"
        ),
    )
}

/// As all others write it.
fn other_failure(status: u16, code: &str) -> Message {
    let error = format!(
        "<Error><Type>Sender</Type><Code>{code}</Code><Message>as the test wants it</Message></Error>"
    );
    answer(status, &format!("<ErrorResponse>{error}</ErrorResponse>"))
}
