//! The answer to `show servers state`: addresses, ports, weights and states as they are now.

use std::collections::BTreeMap;
use std::net::IpAddr;

pub use hafleet_haproxy_config::render::AdminState;

/// One server as it is now.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ServerState {
    /// The backend's name.
    pub backend: String,
    /// The server's name.
    pub name: String,
    /// Its address; none when its host name has not been resolved.
    pub address: Option<IpAddr>,
    /// Its host name, if it was given by one.
    pub host_name: Option<String>,
    /// TCP port.
    pub port: u16,
    /// The weight that is in force (`srv_uweight`).
    pub weight: u16,
    /// Bits of the administrative state (`srv_admin_state`): 0x01, 0x02 and 0x20 are maintenance, 0x08 and 0x10 drain;
    /// 0x04 says that its configuration has `disabled`, whatever became of that.
    pub admin_state: u32,
    /// 0 stopped, 1 starting, 2 running, 3 stopping softly (`srv_op_state`).
    pub operational_state: u32,
    /// Bits of the check's state (`srv_check_state`): 0x02 it has one, 0x04 it is on, 0x08 it pauses. Absent where the
    /// version does not tell.
    pub check_state: Option<u32>,
    /// The port that is checked, if it is not the server's (`srv_check_port`).
    pub check_port: Option<u16>,
    /// The address that is checked, if it is not the server's (`srv_check_addr`).
    pub check_address: Option<IpAddr>,
}

/// What the bits of `srv_admin_state` say of an operator's will.
pub(crate) fn admin_state(bits: u32) -> AdminState {
    match bits {
        bits if bits & 0x01 != 0 => AdminState::Maint,
        bits if bits & 0x08 != 0 => AdminState::Drain,
        _ => AdminState::Ready,
    }
}

impl ServerState {
    /// What an operator made of it over the runtime socket or the statistics page; maintenance that comes from elsewhere,
    /// such as a name that does not resolve, is not an operator's.
    pub fn admin(&self) -> AdminState {
        admin_state(self.admin_state)
    }

    /// Whether its configuration has it rest (`disabled`).
    pub(crate) fn is_disabled_in_text(&self) -> bool {
        self.admin_state & 0x04 != 0
    }

    /// Whether it has a health check that somebody turned off (`disable health`).
    pub fn is_check_off(&self) -> bool {
        self.check_state.is_some_and(|state| state & 0x06 == 0x02)
    }

    /// Whether its health is checked.
    pub fn is_check_on(&self) -> bool {
        self.check_state.is_some_and(|state| state & 0x06 == 0x06)
    }

    /// Whether it has a health check, on or off; unknown where the version does not tell.
    pub fn has_check(&self) -> Option<bool> {
        self.check_state.map(|state| state & 0x02 != 0)
    }

    /// Whether it takes nothing though it is neither in maintenance nor draining: its last check failed, or somebody said
    /// that it is down.
    pub fn is_held_down(&self) -> bool {
        self.admin_state & !0x04 == 0 && matches!(self.operational_state, 0 | 3)
    }
}

/// All servers of a process, by backend and name.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ServersState {
    backends: BTreeMap<String, BTreeMap<String, ServerState>>,
}

impl ServersState {
    /// The state of one server.
    pub fn get(&self, backend: &str, name: &str) -> Option<&ServerState> {
        self.backends.get(backend)?.get(name)
    }

    /// The state of a server that is named `BACKEND/SERVER`.
    pub(crate) fn get_target(&self, target: &str) -> Option<&ServerState> {
        let (backend, name) = target.split_once('/')?;
        self.get(backend, name)
    }

    /// The servers of one backend, by name.
    pub fn of_backend(&self, backend: &str) -> impl Iterator<Item = &ServerState> {
        self.backends
            .get(backend)
            .into_iter()
            .flat_map(BTreeMap::values)
    }

    /// All servers, by backend and name.
    pub fn iter(&self) -> impl Iterator<Item = &ServerState> {
        self.backends.values().flat_map(BTreeMap::values)
    }

    /// Reads version 1 of the format, by the names of its columns (Management Guide, section 9.3).
    pub(crate) fn parse(reply: &str) -> Result<Self, String> {
        let mut lines = reply.lines();
        let version = lines.next().unwrap_or_default().trim();
        if version != "1" {
            let version: String = version.chars().take(40).collect();
            return Err(format!("unsupported format version {version:?}, expected 1"));
        }
        let header = lines
            .next()
            .and_then(|line| line.strip_prefix("# "))
            .ok_or("missing column header")?;
        let header: Vec<_> = header.split_whitespace().collect();
        let places = COLUMNS.map(|name| header.iter().position(|column| *column == name));
        let mut backends: BTreeMap<String, Vec<ServerState>> = BTreeMap::new();
        let mut cells = Vec::with_capacity(header.len());
        for line in lines {
            cells.clear();
            cells.extend(line.split_ascii_whitespace());
            if cells.is_empty() {
                continue;
            }
            let server = row(&cells, &places)?;
            match backends.get_mut(&server.backend) {
                Some(servers) => servers.push(server),
                None => {
                    backends.insert(server.backend.clone(), vec![server]);
                }
            }
        }
        let by_name = |servers: Vec<ServerState>| {
            let servers = servers.into_iter();
            servers
                .map(|server| (server.name.clone(), server))
                .collect()
        };
        let backends = backends.into_iter();
        Ok(Self {
            backends: backends.map(|(name, all)| (name, by_name(all))).collect(),
        })
    }
}

/// The columns that are read, in the order of [`Column`].
const COLUMNS: [&str; 11] = [
    "be_name",
    "srv_name",
    "srv_addr",
    "srv_fqdn",
    "srv_port",
    "srv_uweight",
    "srv_admin_state",
    "srv_op_state",
    "srv_check_state",
    "srv_check_port",
    "srv_check_addr",
];

#[derive(Clone, Copy)]
enum Column {
    Backend,
    Name,
    Address,
    HostName,
    Port,
    Weight,
    AdminState,
    OperationalState,
    CheckState,
    CheckPort,
    CheckAddress,
}

/// Reads a line. There is one for each server, at each change.
fn row(cells: &[&str], places: &[Option<usize>; COLUMNS.len()]) -> Result<ServerState, String> {
    let known = |column: Column| places[column as usize].and_then(|place| cells.get(place));
    let cell = |column: Column| {
        let cell = known(column).copied();
        cell.ok_or_else(|| format!("missing column {}", COLUMNS[column as usize]))
    };
    let number = |column: Column| {
        let text = cell(column)?;
        text.parse::<u32>()
            .map_err(|_| format!("{} is not a number: {text:?}", COLUMNS[column as usize]))
    };
    let small = |column: Column| {
        let name = COLUMNS[column as usize];
        u16::try_from(number(column)?).map_err(|_| format!("{name} is larger than 65535"))
    };
    Ok(ServerState {
        backend: cell(Column::Backend)?.to_owned(),
        name: cell(Column::Name)?.to_owned(),
        address: cell(Column::Address)?.parse().ok(),
        host_name: known(Column::HostName)
            .filter(|name| **name != "-")
            .map(|name| (*name).to_owned()),
        port: small(Column::Port)?,
        weight: small(Column::Weight)?,
        admin_state: number(Column::AdminState)?,
        operational_state: number(Column::OperationalState)?,
        check_state: known(Column::CheckState).and_then(|text| text.parse().ok()),
        check_port: small(Column::CheckPort).ok().filter(|port| *port != 0),
        // HAProxy has no word to take an address back, and takes an unspecified one for none.
        check_address: known(Column::CheckAddress)
            .and_then(|text| text.parse().ok())
            .filter(|address: &IpAddr| !address.is_unspecified()),
    })
}
