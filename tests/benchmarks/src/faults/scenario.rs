//! The scenarios: the servers, the traffic and the faults of each.

use std::time::Duration;

use super::servers::{Behaviour, Check, Page};

/// A set of scenarios that the report shows as one table.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Group {
    ServerFaults,
    RequestAndLoad,
    /// The backend has cookie sessions. The peers are not configured for these.
    Sessions,
    /// Scenarios outside the totals, which run with one seed.
    Other,
}

impl Group {
    pub(super) const ALL: [Self; 4] = [
        Self::ServerFaults,
        Self::RequestAndLoad,
        Self::Sessions,
        Self::Other,
    ];

    pub(super) fn name(self) -> &'static str {
        match self {
            Self::ServerFaults => "server-faults",
            Self::RequestAndLoad => "request-and-load",
            Self::Sessions => "sessions",
            Self::Other => "other",
        }
    }
}

/// An action on the servers or by another client. A number selects that many servers, starting with the first.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Fault {
    Behave(usize, Behaviour),
    Checks(usize, Check),
    /// The last server fails its check by design, and rejects requests.
    Standby,
    /// The servers close all connections, and refuse new ones.
    Kill(usize),
    /// Like `Kill`, but the servers first complete the requests in flight.
    Stop(usize),
    Start(usize),
    /// All packets to and from the first server are dropped.
    BlackHole,
    /// Another client sends one GET that crashes each server that it reaches.
    CrashingRequest,
    /// Another client keeps requesting a page for which every server returns status 500.
    ProvokedErrors,
    /// Another client opens more connections than the proxy has file descriptors, and never finishes its headers.
    SlowHeaders,
}

/// The figure by which the proxies are compared.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Metric {
    /// The sum of failed requests, lost sessions and wrong deliveries.
    Failures,
    /// Requests that reached another service. No request can succeed, so failed requests do not count.
    WrongDeliveries,
    SlowRequests,
    DeliveriesPerRequest,
}

#[derive(Debug, Clone, Copy)]
pub(super) struct Scenario {
    /// The name that `PART` selects.
    pub(super) name: &'static str,
    pub(super) title: &'static str,
    pub(super) group: Group,
    pub(super) metric: Metric,
    /// Whether the preset must be no worse than a plain backend.
    pub(super) is_limited: bool,
    pub(super) servers: usize,
    /// The number of requests that one server works on concurrently.
    pub(super) workers: usize,
    /// The mean time that a worker needs for a request.
    pub(super) work: Duration,
    /// Requests per second.
    pub(super) rate: u32,
    /// Additional requests per second during a spike at the start.
    pub(super) spike_rate: u32,
    pub(super) length: Duration,
    pub(super) client_timeout: Duration,
    /// The number of users, each of whom keeps a cookie.
    pub(super) users: usize,
    /// A special page, and its percentage of the requests.
    pub(super) page: Option<(Page, u32)>,
    /// A condition that already holds when the proxy starts.
    pub(super) initial: Option<Fault>,
    /// The faults, each with its time in seconds since the end of the warm-up.
    pub(super) faults: &'static [(u64, Fault)],
}

impl Scenario {
    pub(super) fn has_cookie(&self) -> bool {
        self.group == Group::Sessions
    }

    pub(super) fn has_slow_headers(&self) -> bool {
        self.faults.contains(&(0, Fault::SlowHeaders))
    }

    /// Returns the limit on the proxy's file descriptors.
    pub(super) fn file_limit(&self) -> u32 {
        if self.has_slow_headers() {
            1_024
        } else {
            8_192
        }
    }
}

const SERVER_FAULT: Scenario = Scenario {
    name: "",
    title: "",
    group: Group::ServerFaults,
    metric: Metric::Failures,
    is_limited: true,
    servers: 4,
    workers: 16,
    work: Duration::from_millis(25),
    rate: 100,
    spike_rate: 0,
    length: Duration::from_secs(15),
    client_timeout: Duration::from_secs(5),
    users: 40,
    page: None,
    initial: None,
    faults: &[],
};

/// The clients wait long enough for a plain backend to retry after its connect timeout.
const SERVER_LOSS: Scenario = Scenario {
    client_timeout: Duration::from_secs(10),
    ..SERVER_FAULT
};

const REQUEST_OR_LOAD: Scenario = Scenario {
    group: Group::RequestAndLoad,
    ..SERVER_FAULT
};

/// The servers can handle 40 requests per second.
const SPIKE: Scenario = Scenario {
    workers: 2,
    work: Duration::from_millis(200),
    rate: 27,
    spike_rate: 33,
    length: Duration::from_secs(50),
    ..REQUEST_OR_LOAD
};

const SESSIONS: Scenario = Scenario {
    group: Group::Sessions,
    rate: 50,
    ..SERVER_FAULT
};

const OTHER: Scenario = Scenario {
    group: Group::Other,
    ..SERVER_LOSS
};

pub(super) static SCENARIOS: [Scenario; 29] = {
    use Behaviour::{Flaky, Foreign, Hangs, Resets, Sheds, Slow, Status};
    use Fault::{Behave, Checks, Kill, Start, Stop};
    [
        Scenario {
            name: "kill",
            title: "One server killed",
            faults: &[(0, Kill(1))],
            ..SERVER_LOSS
        },
        Scenario {
            name: "kill3",
            title: "Three killed",
            faults: &[(0, Kill(3))],
            ..SERVER_LOSS
        },
        Scenario {
            name: "restart",
            title: "One restarted, down for 3 s",
            faults: &[(0, Stop(1)), (3, Start(1))],
            ..SERVER_LOSS
        },
        Scenario {
            name: "blackhole",
            title: "One black-holed",
            faults: &[(0, Fault::BlackHole)],
            ..SERVER_LOSS
        },
        Scenario {
            name: "503",
            title: "One returns 503",
            faults: &[(0, Behave(1, Status(503)))],
            ..SERVER_FAULT
        },
        Scenario {
            name: "500",
            title: "One returns 500",
            faults: &[(0, Behave(1, Status(500)))],
            ..SERVER_FAULT
        },
        Scenario {
            name: "hang",
            title: "One hangs",
            faults: &[(0, Behave(1, Hangs))],
            ..SERVER_FAULT
        },
        Scenario {
            name: "reset",
            title: "One resets connections",
            faults: &[(0, Behave(1, Resets))],
            ..SERVER_FAULT
        },
        Scenario {
            name: "checks",
            title: "All checks fail, but the servers work",
            faults: &[(0, Checks(4, Check::Status(503)))],
            ..SERVER_FAULT
        },
        Scenario {
            name: "poison",
            title: "Another client provokes errors",
            faults: &[(0, Fault::ProvokedErrors)],
            ..SERVER_FAULT
        },
        Scenario {
            name: "spike",
            title: "Spike to 150% load for 20 s",
            ..SPIKE
        },
        Scenario {
            name: "spike503",
            title: "The same, and busy servers fail their checks",
            initial: Some(Checks(4, Check::FailsWhenBusy)),
            ..SPIKE
        },
        Scenario {
            name: "busy503",
            title: "One returns 503 at 90% load",
            is_limited: false,
            rate: 36,
            spike_rate: 0,
            length: Duration::from_secs(40),
            faults: &[(0, Behave(1, Status(503)))],
            ..SPIKE
        },
        Scenario {
            name: "shed",
            title: "Servers shed load with 503, at 75% load",
            workers: 2,
            work: Duration::from_millis(120),
            rate: 50,
            length: Duration::from_secs(30),
            initial: Some(Behave(4, Sheds)),
            ..REQUEST_OR_LOAD
        },
        Scenario {
            name: "busybug",
            title: "Broken page at 80% load",
            workers: 2,
            work: Duration::from_millis(128),
            rate: 50,
            length: Duration::from_secs(30),
            page: Some((Page::Broken, 10)),
            ..REQUEST_OR_LOAD
        },
        Scenario {
            name: "standby",
            title: "Broken page, with one server and a standby",
            servers: 2,
            rate: 50,
            page: Some((Page::Broken, 10)),
            initial: Some(Fault::Standby),
            ..REQUEST_OR_LOAD
        },
        Scenario {
            name: "crash2",
            title: "A GET crashes its server, of two",
            servers: 2,
            faults: &[(0, Fault::CrashingRequest)],
            ..REQUEST_OR_LOAD
        },
        Scenario {
            name: "fast404",
            title: "One returns 404 immediately",
            work: Duration::from_millis(100),
            faults: &[(0, Behave(1, Status(404)))],
            ..REQUEST_OR_LOAD
        },
        Scenario {
            name: "foreign",
            title: "Another service gets the addresses: wrong deliveries",
            metric: Metric::WrongDeliveries,
            rate: 50,
            faults: &[
                (0, Kill(4)),
                (8, Checks(4, Check::Status(404))),
                (8, Behave(4, Foreign)),
                (8, Start(4)),
            ],
            ..REQUEST_OR_LOAD
        },
        Scenario {
            name: "long",
            title: "2% of requests take 3 s",
            page: Some((Page::Long, 2)),
            ..REQUEST_OR_LOAD
        },
        Scenario {
            name: "blip",
            title: "All refuse connections for 1 s",
            faults: &[(0, Stop(4)), (1, Start(4))],
            ..REQUEST_OR_LOAD
        },
        Scenario {
            name: "two503",
            title: "Two return 503",
            faults: &[(0, Behave(2, Status(503)))],
            ..REQUEST_OR_LOAD
        },
        Scenario {
            name: "flaky",
            title: "All fail 10% of requests",
            faults: &[(0, Behave(4, Flaky))],
            ..REQUEST_OR_LOAD
        },
        Scenario {
            name: "cookie",
            title: "Broken page",
            page: Some((Page::Broken, 10)),
            ..SESSIONS
        },
        Scenario {
            name: "cookie503",
            title: "One returns 503",
            users: 400,
            faults: &[(0, Behave(1, Status(503)))],
            ..SESSIONS
        },
        Scenario {
            name: "cookiehang",
            title: "One hangs",
            users: 400,
            faults: &[(0, Behave(1, Hangs))],
            ..SESSIONS
        },
        Scenario {
            name: "slowheaders",
            title: "Another client sends slow headers",
            faults: &[(0, Fault::SlowHeaders)],
            ..OTHER
        },
        Scenario {
            name: "slow",
            title: "One is 20 times slower: slow requests",
            metric: Metric::SlowRequests,
            faults: &[(0, Behave(1, Slow))],
            ..OTHER
        },
        Scenario {
            name: "storm",
            title: "All return 503: deliveries per request",
            metric: Metric::DeliveriesPerRequest,
            faults: &[(0, Behave(4, Status(503)))],
            ..OTHER
        },
    ]
};
