//! The steps of a plan, and the commands of the Runtime API that they are.

use std::fmt;
use std::net::{IpAddr, SocketAddr};

use crate::certificates::HeldCertificate;
use crate::patterns::Edit;
use crate::render::RenderedServer;
use crate::runtime::{AdminState, Command, CommandError, MapEntry};

/// A server of a backend, as commands name it: `BACKEND/SERVER`.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Target(String);

impl Target {
    /// The server `name` of `backend`.
    pub fn new(backend: &str, name: &str) -> Self {
        Self(format!("{backend}/{name}"))
    }

    pub(crate) fn of(server: &RenderedServer) -> Self {
        Self::new(&server.backend, &server.name)
    }

    /// The name of its backend.
    pub(crate) fn backend(&self) -> &str {
        let names = self.0.rsplit_once('/');
        names.map_or(&self.0, |(backend, _)| backend)
    }
}

impl fmt::Display for Target {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

/// A map of a running process.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MapName {
    /// Its name, for people.
    pub name: String,
    /// Its id, for commands.
    pub id: u32,
}

impl MapName {
    fn word(&self) -> String {
        format!("#{}", self.id)
    }

    /// What its entries are, by the end of its name: the frontend's name may have dots, what it is for has none.
    fn subject(&self) -> &'static str {
        let purpose = self.name.rsplit('.').next().unwrap_or_default();
        match purpose.split(':').next().unwrap_or_default() {
            "paths" | "wildcards" | "hosts" => ROUTES,
            "numbers" => "traffic splits and rate limits",
            _ => NETWORKS,
        }
    }
}

const ROUTES: &str = "routes";
const NETWORKS: &str = "networks";

/// What brings a running process closer to the wanted configuration. (Management Guide, section 9.3, for the commands.)
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Step {
    /// Send a server's traffic and checks to another place (`set server … addr … port …`).
    SetAddress {
        /// The server.
        target: Target,
        /// The new address.
        address: IpAddr,
        /// The new TCP port.
        port: u16,
    },
    /// Change a server's share of the load (`set server … weight …`).
    SetWeight {
        /// The server.
        target: Target,
        /// 0 to 256.
        weight: u16,
    },
    /// Have a server serve, drain or rest (`set server … state …`).
    SetState {
        /// The server.
        target: Target,
        /// The state.
        state: AdminState,
    },
    /// Check a server's health again (`enable health`).
    EnableCheck {
        /// The server.
        target: Target,
    },
    /// Check a server's health no more (`disable health`).
    DisableCheck {
        /// The server.
        target: Target,
    },
    /// Take a server for one that works until a check says otherwise (`set server … health up`).
    MarkUp {
        /// The server.
        target: Target,
    },
    /// Take a server for one that does not work until a check says otherwise (`set server … health down`).
    MarkDown {
        /// The server.
        target: Target,
    },
    /// Make a server (`add server`, and `enable health` if it is checked). It rests until its state is set.
    AddServer {
        /// The server.
        target: Target,
        /// Its address and settings, as `add server` takes them.
        words: Vec<String>,
        /// Whether it is checked.
        is_checked: bool,
    },
    /// Make a backend (`add backend`), which gets no requests until it is published.
    AddBackend {
        /// Its name.
        name: String,
        /// The section of `defaults` that it is made of.
        kind: String,
    },
    /// Have requests get to a backend that was added (`publish backend`).
    PublishBackend(String),
    /// Take a backend away: no request gets there any more (`unpublish backend`), and it is deleted (`del backend`) when its
    /// servers are gone.
    RemoveBackend(String),
    /// Take a server away: it gets nothing more (`set server … state maint`), and is deleted (`del server`) when its
    /// connections have ended.
    RemoveServer(Target),
    /// Lead requests to a backend that no route led there (`add map`).
    AddEntry {
        /// The map of routes.
        map: MapName,
        /// Which requests.
        key: String,
        /// The backend, or the group of paths.
        value: String,
    },
    /// Lead requests to another backend (`set map`).
    SetEntry {
        /// The map of routes.
        map: MapName,
        /// Which requests.
        key: String,
        /// The backend, or the group of paths.
        value: String,
    },
    /// Lead requests nowhere in particular (`del map`).
    RemoveEntry {
        /// The map of routes.
        map: MapName,
        /// Which requests.
        key: String,
    },
    /// Replace a map whose order means something, in one stroke (`prepare map`, `commit map`).
    ReplaceMap {
        /// The map of routes.
        map: MapName,
        /// All that is to be in it.
        entries: Vec<MapEntry>,
    },
    /// Bring a map or a list that came with the spec to its new content (`add map`, `set map`, `del map` and the like).
    EditFile {
        /// Its name in the spec.
        name: String,
        /// What differs.
        edit: Edit,
    },
    /// Let a frontend serve again (`enable frontend`).
    EnableFrontend {
        /// The frontend's name.
        frontend: String,
    },
    /// Let a frontend have so many connections at once (`set maxconn frontend`).
    LimitFrontend {
        /// The frontend's name.
        frontend: String,
        /// How many.
        maxconn: u32,
    },
    /// Let a server have so many connections at once (`set maxconn server`).
    LimitServer {
        /// The server.
        target: Target,
        /// How many, if not any number.
        maxconn: Option<u32>,
    },
    /// Let the process have as many connections at once as it was started for (`set maxconn global 0`).
    LiftLimit,
    /// Check another port of a server, or the server's own (`set server … check-port`).
    SetCheckPort {
        /// The server.
        target: Target,
        /// Which, if it is not the server's.
        port: Option<u16>,
    },
    /// Check the server's own address (`set server … check-addr`).
    ResetCheckAddress {
        /// The server.
        target: Target,
    },
    /// Serve another certificate in the place of one (`set ssl cert`, `commit ssl cert`).
    ReplaceCertificate(HeldCertificate),
    /// Serve a further certificate at a bind (`new ssl cert`, what replaces one, `add ssl crt-list`).
    AddCertificate {
        /// The bind's list, as the process calls it.
        list: String,
        /// What comes to its end.
        certificate: HeldCertificate,
    },
    /// Serve a certificate at a bind no more (`del ssl crt-list`), and forget it unless another has it (`del ssl cert`).
    RemoveCertificate {
        /// The bind's list, as the process calls it.
        list: String,
        /// The certificate's file.
        file: String,
    },
}

impl Step {
    /// The first command of the Runtime API that it takes; a certificate's is sent with the PEM
    /// ([`crate::RuntimeSocket::replace_certificate`]).
    ///
    /// # Errors
    /// When a name cannot stand in a command.
    pub fn command(&self) -> Result<Command, CommandError> {
        match self {
            Self::SetAddress {
                target,
                address,
                port,
            } => {
                let (address, port) = (address.to_string(), port.to_string());
                Command::new(&["set", "server", &target.0, "addr", &address, "port", &port])
            }
            Self::SetWeight { target, weight } => {
                Command::new(&["set", "server", &target.0, "weight", &weight.to_string()])
            }
            Self::SetState { target, state } => {
                Command::new(&["set", "server", &target.0, "state", state.as_str()])
            }
            Self::EnableCheck { target } => Command::new(&["enable", "health", &target.0]),
            Self::DisableCheck { target } => Command::new(&["disable", "health", &target.0]),
            Self::MarkUp { target } => Command::new(&["set", "server", &target.0, "health", "up"]),
            Self::MarkDown { target } => {
                Command::new(&["set", "server", &target.0, "health", "down"])
            }
            Self::AddServer { target, words, .. } => {
                let words = words.iter().map(String::as_str);
                let all: Vec<_> = ["add", "server", &target.0]
                    .into_iter()
                    .chain(words)
                    .collect();
                Command::new(&all)
            }
            Self::AddBackend { name, kind } => {
                Command::new(&["add", "backend", name, "from", kind])
            }
            Self::PublishBackend(name) => Command::new(&["publish", "backend", name]),
            Self::RemoveBackend(name) => Command::new(&["unpublish", "backend", name]),
            Self::RemoveServer(target) => {
                Command::new(&["set", "server", &target.0, "state", "maint"])
            }
            Self::AddEntry { map, key, value } => {
                Command::new(&["add", "map", &map.word(), key, value])
            }
            Self::SetEntry { map, key, value } => {
                Command::new(&["set", "map", &map.word(), key, value])
            }
            Self::RemoveEntry { map, key } => Command::new(&["del", "map", &map.word(), key]),
            Self::ReplaceMap { map, .. } => Command::new(&["prepare", "map", &map.word()]),
            // Which it is is asked first of all.
            Self::EditFile { .. } => Ok(Command::fixed("show map")),
            Self::EnableFrontend { frontend } => Command::new(&["enable", "frontend", frontend]),
            Self::LimitFrontend { frontend, maxconn } => {
                Command::new(&["set", "maxconn", "frontend", frontend, &maxconn.to_string()])
            }
            Self::LimitServer { target, maxconn } => {
                let maxconn = maxconn.unwrap_or(0).to_string();
                Command::new(&["set", "maxconn", "server", &target.0, &maxconn])
            }
            Self::LiftLimit => Ok(Command::fixed("set maxconn global 0")),
            Self::SetCheckPort { target, port } => {
                let port = port.unwrap_or(0).to_string();
                Command::new(&["set", "server", &target.0, "check-port", &port])
            }
            Self::ResetCheckAddress { target } => {
                Command::new(&["set", "server", &target.0, "check-addr", "0.0.0.0"])
            }
            Self::ReplaceCertificate(certificate) => {
                Command::new(&["set", "ssl", "cert", certificate.path()])
            }
            Self::AddCertificate { list, certificate } => {
                Command::new(&["add", "ssl", "crt-list", list, certificate.path()])
            }
            Self::RemoveCertificate { list, file } => {
                Command::new(&["del", "ssl", "crt-list", list, file])
            }
        }
    }

    /// Whether it has had its effect when HAProxy has accepted it. Since 2.9 a server's traffic is sent to another address a moment
    /// later.
    pub(crate) fn is_immediate(&self) -> bool {
        matches!(
            self,
            Self::SetWeight { .. }
                | Self::SetState { .. }
                | Self::AddServer { .. }
                | Self::RemoveServer(_)
                | Self::AddBackend { .. }
                | Self::PublishBackend(_)
                | Self::RemoveBackend(_)
                | Self::AddEntry { .. }
                | Self::SetEntry { .. }
                | Self::RemoveEntry { .. }
                | Self::LimitServer { .. }
                | Self::LimitFrontend { .. }
                | Self::EditFile { .. }
                | Self::ReplaceCertificate(_)
                | Self::AddCertificate { .. }
                | Self::RemoveCertificate { .. }
        )
    }

    /// What it is about, for a plan's reason.
    pub(super) fn subject(&self) -> &'static str {
        match self {
            Self::SetAddress { .. } => "server addresses",
            Self::SetWeight { .. } => "server weights",
            Self::SetState { .. } => "server states",
            Self::EnableCheck { .. }
            | Self::DisableCheck { .. }
            | Self::SetCheckPort { .. }
            | Self::ResetCheckAddress { .. } => "health checks",
            Self::LimitFrontend { .. } | Self::LimitServer { .. } | Self::LiftLimit => {
                "connection limits"
            }
            Self::MarkUp { .. } | Self::MarkDown { .. } => "server health",
            Self::AddBackend { .. } | Self::PublishBackend(_) => "backends added",
            Self::RemoveBackend(_) => "backends removed",
            Self::AddServer { .. } => "servers added",
            Self::RemoveServer(_) => "servers removed",
            Self::AddEntry { map, .. }
            | Self::SetEntry { map, .. }
            | Self::RemoveEntry { map, .. }
            | Self::ReplaceMap { map, .. } => map.subject(),
            Self::EditFile { .. } => "file entries",
            Self::EnableFrontend { .. } => "frontends",
            Self::ReplaceCertificate(_)
            | Self::AddCertificate { .. }
            | Self::RemoveCertificate { .. } => "certificates",
        }
    }
}

impl fmt::Display for Step {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::SetAddress {
                target,
                address,
                port,
            } => {
                let place = SocketAddr::new(*address, *port);
                write!(f, "set address of {target} to {place}")
            }
            Self::SetWeight { target, weight } => {
                write!(f, "set weight of {target} to {weight}")
            }
            Self::SetState { target, state } => {
                write!(f, "set state of {target} to {}", state.as_str())
            }
            Self::EnableCheck { target } => write!(f, "enable health check of {target}"),
            Self::DisableCheck { target } => write!(f, "disable health check of {target}"),
            Self::MarkUp { target } => write!(f, "mark {target} as up"),
            Self::MarkDown { target } => write!(f, "mark {target} as down"),
            Self::AddBackend { name, .. } => write!(f, "add backend {name}"),
            Self::PublishBackend(name) => write!(f, "publish backend {name}"),
            Self::RemoveBackend(name) => write!(f, "remove backend {name}"),
            Self::AddServer { target, .. } => write!(f, "add server {target}"),
            Self::RemoveServer(target) => write!(f, "remove server {target}"),
            Self::AddEntry { map, key, .. } if map.subject() == NETWORKS => {
                write!(f, "add {key} to map {}", map.name)
            }
            Self::AddEntry { map, key, value } => {
                write!(f, "add {key} to {value} in map {}", map.name)
            }
            Self::SetEntry { map, key, value } => {
                write!(f, "set {key} to {value} in map {}", map.name)
            }
            Self::RemoveEntry { map, key } => write!(f, "remove {key} from map {}", map.name),
            Self::ReplaceMap { map, .. } => write!(f, "replace map {}", map.name),
            Self::EditFile { name, edit } => write!(f, "update file {name}: {edit}"),
            Self::EnableFrontend { frontend } => write!(f, "enable frontend {frontend}"),
            Self::LimitFrontend { frontend, maxconn } => {
                write!(f, "set maxconn of frontend {frontend} to {maxconn}")
            }
            Self::LimitServer { target, maxconn } => match maxconn {
                Some(maxconn) => write!(f, "set maxconn of {target} to {maxconn}"),
                None => write!(f, "remove maxconn of {target}"),
            },
            Self::LiftLimit => f.write_str("restore the global maxconn"),
            Self::SetCheckPort { target, port } => match port {
                Some(port) => write!(f, "set health check port of {target} to {port}"),
                None => write!(f, "reset health check port of {target}"),
            },
            Self::ResetCheckAddress { target } => {
                write!(f, "reset health check address of {target}")
            }
            Self::ReplaceCertificate(certificate) => {
                write!(f, "replace certificate {}", certificate.name())
            }
            Self::AddCertificate { certificate, .. } => {
                write!(f, "add certificate {}", certificate.name())
            }
            Self::RemoveCertificate { file, .. } => {
                let name = file.rsplit('/').next().unwrap_or(file);
                write!(f, "remove certificate {name}")
            }
        }
    }
}
