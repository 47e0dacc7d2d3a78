//! The steps of a plan and their Runtime API commands.

use std::fmt;
use std::net::{IpAddr, SocketAddr};

use crate::certificates::InstalledCertificate;
use crate::patterns::PatternEdit;
use crate::render::RenderedServer;
use crate::runtime::{AdminState, Command, CommandError, MapEntry, MapId};

/// A reference to a server in the syntax of the Runtime API: `BACKEND/SERVER`.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct ServerRef(String);

impl ServerRef {
    pub fn new(backend: &str, name: &str) -> Self {
        Self(format!("{backend}/{name}"))
    }

    pub(crate) fn for_server(server: &RenderedServer) -> Self {
        Self::new(&server.backend, &server.name)
    }

    pub(crate) fn backend(&self) -> &str {
        let names = self.0.rsplit_once('/');
        names.map_or(&self.0, |(backend, _)| backend)
    }

    pub(crate) fn name(&self) -> &str {
        self.0.rsplit('/').next().unwrap_or_default()
    }
}

impl fmt::Display for ServerRef {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

/// A reference to a map of the running process.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MapRef {
    pub name: String,
    pub id: MapId,
}

impl MapRef {
    fn command_arg(&self) -> String {
        self.id.0.clone()
    }

    /// Returns the category under which the map appears in a plan's summary. A map's name is `FRONTEND.PURPOSE`, such
    /// as `web.paths`, and `PURPOSE` determines the category. Only `FRONTEND` may contain dots. Any `:` suffix, as in
    /// `web.paths:1`, is ignored.
    fn subject(&self) -> &'static str {
        let purpose = self.name.rsplit('.').next().unwrap_or_default();
        match purpose.split(':').next().unwrap_or_default() {
            "paths" | "hosts" | "wildcards" | "long-wildcards" => ROUTES,
            "numbers" => "traffic splits and rate limits",
            _ => NETWORKS,
        }
    }
}

const ROUTES: &str = "routes";
/// The category of maps whose keys are CIDRs. The values of such a map are unused.
const NETWORKS: &str = "networks";

/// One change to a running process. The commands are documented in the Management Guide, section 9.3.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Step {
    /// Redirects a server's traffic and health checks to another address (`set server … addr … port …`).
    SetAddress {
        target: ServerRef,
        address: IpAddr,
        port: u16,
        /// Whether the server has a health check, which the new address may have to pass before it gets traffic.
        is_checked: bool,
    },
    /// Changes a server's weight (`set server … weight …`).
    SetWeight {
        target: ServerRef,
        /// The new weight, from 0 to 256.
        weight: u16,
    },
    /// Sets a server to ready, drain or maintenance (`set server … state …`).
    SetState {
        target: ServerRef,
        state: AdminState,
    },
    /// Enables a server's health check (`enable health`).
    EnableCheck { target: ServerRef },
    /// Disables a server's health check (`disable health`).
    DisableCheck { target: ServerRef },
    /// Marks a server as up until a health check fails (`set server … health up`).
    MarkUp { target: ServerRef },
    /// Marks a server as down until its health checks pass (`set server … health down`).
    MarkDown { target: ServerRef },
    /// Creates a server in maintenance mode (`add server`). If `is_checked`, also enables its check (`enable health`).
    AddServer {
        target: ServerRef,
        /// The address and options, as arguments of `add server`.
        args: Vec<String>,
        is_checked: bool,
    },
    /// Creates a backend (`add backend`), which receives no requests until it is published.
    AddBackend {
        name: String,
        /// The `defaults` section from which the backend is created.
        template: String,
    },
    /// Makes a new backend available for routing (`publish backend`).
    PublishBackend(String),
    /// Stops routing to a backend (`unpublish backend`). The backend is deleted later (`del backend`), once its servers
    /// are gone.
    RemoveBackend(String),
    /// Puts a server in maintenance (`set server … state maint`). The server is deleted later (`del server`), once its
    /// connections have closed.
    RemoveServer(ServerRef),
    /// Adds an entry, such as a route, to a map (`add map`).
    AddEntry {
        map: MapRef,
        key: String,
        /// The result of the lookup, such as the backend to route to.
        value: String,
    },
    /// Changes the value of a map entry (`set map`).
    SetEntry {
        map: MapRef,
        key: String,
        value: String,
    },
    /// Removes an entry from a map (`del map`).
    RemoveEntry { map: MapRef, key: String },
    /// Atomically replaces all entries of a map (`prepare map`, `commit map`). Used if the order of entries matters, or
    /// if a key is duplicated.
    ReplaceMap { map: MapRef, entries: Vec<MapEntry> },
    /// Updates a map or list attached to the spec (`add map`, `set map`, `del map` or their ACL equivalents).
    EditFile { name: String, edit: PatternEdit },
    /// Re-enables a frontend (`enable frontend`).
    EnableFrontend { frontend: String },
    /// Sets a frontend's connection limit (`set maxconn frontend`).
    SetFrontendMaxconn { frontend: String, maxconn: u32 },
    /// Sets a server's connection limit (`set maxconn server`).
    SetServerMaxconn {
        target: ServerRef,
        /// The new limit, or `None` for unlimited.
        maxconn: Option<u32>,
    },
    /// Restores the global connection limit to its startup value (`set maxconn global 0`).
    ResetGlobalMaxconn,
    /// Sets the health check port (`set server … check-port`).
    SetCheckPort {
        target: ServerRef,
        /// The port, or `None` for the server's own port.
        port: Option<u16>,
    },
    /// Resets the health check address to the server's own (`set server … check-addr`).
    ResetCheckAddress { target: ServerRef },
    /// Replaces a loaded certificate (`set ssl cert`, `commit ssl cert`).
    ReplaceCertificate(InstalledCertificate),
    /// Loads a certificate and adds it to a bind (`new ssl cert`, `set ssl cert`, `commit ssl cert`, `add ssl
    /// crt-list`).
    AddCertificate {
        /// The path under which the process loaded the bind's `crt-list`.
        list: String,
        certificate: InstalledCertificate,
    },
    /// Removes a certificate from a bind (`del ssl crt-list`), and unloads it unless another bind uses it (`del ssl
    /// cert`).
    RemoveCertificate {
        /// The path under which the process loaded the bind's `crt-list`.
        list: String,
        /// The path of the certificate.
        file: String,
    },
}

impl Step {
    /// Returns the step's main Runtime API command. A certificate's PEM is sent separately as a payload
    /// ([`crate::RuntimeSocket::replace_certificate`]).
    ///
    /// # Errors
    /// Fails if a name is not a valid command argument.
    pub fn command(&self) -> Result<Command, CommandError> {
        match self {
            Self::SetAddress {
                target,
                address,
                port,
                ..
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
            Self::AddServer { target, args, .. } => {
                let args = args.iter().map(String::as_str);
                let command: Vec<_> = ["add", "server", &target.0]
                    .into_iter()
                    .chain(args)
                    .collect();
                Command::new(&command)
            }
            Self::AddBackend { name, template } => {
                Command::new(&["add", "backend", name, "from", template])
            }
            Self::PublishBackend(name) => Command::new(&["publish", "backend", name]),
            Self::RemoveBackend(name) => Command::new(&["unpublish", "backend", name]),
            Self::RemoveServer(target) => {
                Command::new(&["set", "server", &target.0, "state", "maint"])
            }
            Self::AddEntry { map, key, value } => {
                Command::new(&["add", "map", &map.command_arg(), key, value])
            }
            Self::SetEntry { map, key, value } => {
                Command::new(&["set", "map", &map.command_arg(), key, value])
            }
            Self::RemoveEntry { map, key } => {
                Command::new(&["del", "map", &map.command_arg(), key])
            }
            Self::ReplaceMap { map, .. } => Command::new(&["prepare", "map", &map.command_arg()]),
            // An edit takes several commands. Return only the first, which looks up the file's ID.
            Self::EditFile { .. } => Ok(Command::from_static("show map")),
            Self::EnableFrontend { frontend } => Command::new(&["enable", "frontend", frontend]),
            Self::SetFrontendMaxconn { frontend, maxconn } => {
                Command::new(&["set", "maxconn", "frontend", frontend, &maxconn.to_string()])
            }
            Self::SetServerMaxconn { target, maxconn } => {
                // HAProxy takes 0 to mean unlimited.
                let maxconn = maxconn.unwrap_or(0).to_string();
                Command::new(&["set", "maxconn", "server", &target.0, &maxconn])
            }
            Self::ResetGlobalMaxconn => Ok(Command::from_static("set maxconn global 0")),
            Self::SetCheckPort { target, port } => {
                // With port 0, HAProxy checks the server's own port.
                let port = port.unwrap_or(0).to_string();
                Command::new(&["set", "server", &target.0, "check-port", &port])
            }
            Self::ResetCheckAddress { target } => {
                // With the address 0.0.0.0, HAProxy checks the server's own address.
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

    /// Returns whether the step has taken effect by the time HAProxy confirms it. If not, the caller must poll for the
    /// effect. Address changes, for example, are asynchronous since HAProxy 2.9.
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
                | Self::ReplaceMap { .. }
                | Self::SetServerMaxconn { .. }
                | Self::SetFrontendMaxconn { .. }
                | Self::EditFile { .. }
                | Self::ReplaceCertificate(_)
                | Self::AddCertificate { .. }
                | Self::RemoveCertificate { .. }
        )
    }

    /// Returns the server that gets no new requests after this step, if any.
    pub(crate) fn server_taken_out_of_service(&self) -> Option<&ServerRef> {
        match self {
            Self::RemoveServer(target) | Self::SetWeight { target, weight: 0 } => Some(target),
            Self::SetState { target, state } if *state != AdminState::Ready => Some(target),
            _ => None,
        }
    }

    pub(super) fn adds_or_removes_server(&self) -> bool {
        matches!(self, Self::AddServer { .. } | Self::RemoveServer(_))
    }

    /// Returns the category under which the step appears in the summary of a plan.
    pub(super) fn subject(&self) -> &'static str {
        match self {
            Self::SetAddress { .. } => "server addresses",
            Self::SetWeight { .. } => "server weights",
            Self::SetState { .. } => "server states",
            Self::EnableCheck { .. }
            | Self::DisableCheck { .. }
            | Self::SetCheckPort { .. }
            | Self::ResetCheckAddress { .. } => "health checks",
            Self::SetFrontendMaxconn { .. }
            | Self::SetServerMaxconn { .. }
            | Self::ResetGlobalMaxconn => "connection limits",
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
                ..
            } => {
                let socket_address = SocketAddr::new(*address, *port);
                write!(f, "set address of {target} to {socket_address}")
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
            Self::SetFrontendMaxconn { frontend, maxconn } => {
                write!(f, "set maxconn of frontend {frontend} to {maxconn}")
            }
            Self::SetServerMaxconn { target, maxconn } => match maxconn {
                Some(maxconn) => write!(f, "set maxconn of {target} to {maxconn}"),
                None => write!(f, "remove maxconn of {target}"),
            },
            Self::ResetGlobalMaxconn => f.write_str("restore the global maxconn"),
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
