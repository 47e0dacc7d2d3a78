//! Machines on which an HAProxy served before there was hafleet, each with a systemd of its own, and the site that they serve.

use std::collections::BTreeMap;
use std::fs;
use std::io::{Read as _, Write as _};
use std::net::{Ipv4Addr, Shutdown, SocketAddr};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::{Command, Output};
use std::time::{Duration, Instant};

use crate::aws::Cloud;
use crate::backend::Backend;
use crate::deadline::wait_until;
use crate::load::{Load, Plan};
use crate::machine::repository;
use crate::namespace::{Namespace, ip};
use crate::network::Network;
use crate::request::ask_from;
use crate::scratch::Scratch;
use crate::systemd::Systemd;

/// Where the servers are.
pub const OUTSIDE: Ipv4Addr = Ipv4Addr::new(10, 77, 0, 1);
/// The network of the machines, which the servers are in too.
const NETWORK: [u8; 3] = [10, 77, 0];
/// That of the manual's examples.
const NETWORK_OF_MANUAL: [u8; 3] = [192, 0, 2];
/// The number of the machine whose name is `witness`.
pub const WITNESS: u8 = 9;
/// How long an HAProxy may take to serve.
const PATIENCE: Duration = Duration::from_secs(30);

/// The delivered unit of an agent.
pub const UNIT: &str = "hafleet.service";
/// What moves addresses beside it.
const VRRP_UNITS: [&str; 2] = ["hafleet-vrrp.service", "hafleet-vrrp.path"];
/// Where an agent that it starts writes what it says.
pub const LOG: &str = "/run/hafleet.log";
/// The agent's user, which these machines alone have.
const USER: u32 = 61_990;

/// How a distribution starts HAProxy.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Way {
    /// One file, and a master that can be asked.
    Debian,
    /// A file and a directory of files, and no way to ask the master.
    RedHat,
}

/// The agent's unit as its package delivers it, for a user of its own.
#[derive(Debug)]
pub struct AgentsUnit {
    text: String,
    users: String,
    groups: String,
}

/// A unit's name and text, and files below `/etc` that belong to it.
pub type Service<'a> = (&'a str, &'a str, &'a [(&'a str, &'a str)]);

/// A network with two servers, in which machines can be put.
#[derive(Debug)]
pub struct Site {
    _backends: Vec<Backend>,
    /// Where clients are.
    pub outside: Namespace,
    switch: Network,
    network: [u8; 3],
    scratch: Scratch,
}

/// A machine whose HAProxy serves.
#[derive(Debug)]
pub struct Existing {
    /// Its systemd.
    pub systemd: Systemd,
    /// Its name.
    pub name: String,
    /// Its address.
    pub address: Ipv4Addr,
    _namespace: Namespace,
}

/// What a command printed, and how it ended.
#[derive(Debug)]
pub struct Said {
    /// Its exit status.
    pub code: Option<i32>,
    /// Both outputs.
    pub text: String,
    /// How long it took.
    pub took: Duration,
}

impl Site {
    /// Two servers, on ports 8001 and 8002 of 10.77.0.1.
    pub fn new() -> Self {
        Self::in_network(NETWORK)
    }

    /// The same with machines whose addresses are those of the manual. All private addresses are outside, where servers
    /// can be started.
    pub fn of_manual() -> Self {
        Self::in_network(NETWORK_OF_MANUAL)
    }

    fn in_network(network: [u8; 3]) -> Self {
        let (switch, outside) = (Network::new(), Namespace::new("outside"));
        switch.attach(&outside, address(network, 1));
        if network != NETWORK {
            for range in Cloud::RANGES {
                let name = outside.name();
                ip(&["-n", name, "route", "add", "local", range, "dev", "lo"]);
            }
        }
        let backend = |port: u16| {
            Backend::start(
                &outside,
                (OUTSIDE, port).into(),
                &format!("site{}", port - 8000),
            )
        };
        Self {
            _backends: [8001, 8002].map(backend).into(),
            outside,
            switch,
            network,
            scratch: Scratch::new(),
        }
    }

    /// A directory that machines which are made from now on see as `/srv`.
    pub fn shared(&self) -> PathBuf {
        self.scratch.directory("shared")
    }

    /// The sections of a haproxy.cfg that serve the site on port 80, as people write them.
    pub fn serving() -> String {
        "defaults\n\tlog\tglobal\n\tmode\thttp\n\ttimeout connect 5000\n\ttimeout client  50000\n\ttimeout server  50000\n\n\
         frontend web\n\tbind :80\n\tdefault_backend site\n\n\
         backend site\n\tserver site1 10.77.0.1:8001 check\n\tserver site2 10.77.0.1:8002 check\n"
            .to_owned()
    }

    /// The machine `lb<number>` with the files `files` below `/etc`, which starts HAProxy as `way` says. None where no systemd can
    /// be booted here.
    pub fn machine(&self, number: u8, way: Way, files: &[(&str, &str)]) -> Option<Existing> {
        self.serving_machine(number, way, files, &[])
    }

    /// The same on which hafleet's package is installed.
    pub fn packaged_machine(
        &self,
        number: u8,
        way: Way,
        files: &[(&str, &str)],
    ) -> Option<Existing> {
        let agents = AgentsUnit::new(&BTreeMap::new());
        let unit = |name: &str| fs::read_to_string(repository().join("deploy/systemd").join(name));
        let [vrrp, path] = VRRP_UNITS.map(|name| unit(name).expect("unit file should be readable"));
        let files_of_agents = agents.files();
        let services: [Service<'_>; 3] = [
            agents.service(&files_of_agents),
            (VRRP_UNITS[0], &vrrp, &[]),
            (VRRP_UNITS[1], &path, &[]),
        ];
        self.serving_machine(number, way, files, &services)
    }

    fn serving_machine(
        &self,
        number: u8,
        way: Way,
        files: &[(&str, &str)],
        others: &[Service<'_>],
    ) -> Option<Existing> {
        let unit = way.unit();
        let mut services = vec![("haproxy.service", unit.as_str(), files)];
        services.extend(others);
        let machine = self.bare_machine(number, &services)?;
        machine.systemd.run("mkdir", &["-p", "/run/haproxy"]);
        machine.systemd.order(&["start", "haproxy.service"]);
        self.wait_served(&machine);
        Some(machine)
    }

    /// The machine with `services`, none of which is started.
    pub fn bare_machine(&self, number: u8, services: &[Service<'_>]) -> Option<Existing> {
        let address = |number: u8| address(self.network, 10 + number);
        let (name, own) = (name(number), address(number));
        let namespace = Namespace::new(&name);
        self.switch.attach(&namespace, own);
        ip(&[
            "-n",
            namespace.name(),
            "route",
            "add",
            "default",
            "dev",
            "eth0",
        ]);
        let directory = self.scratch.directory(&name);
        let (etc, units) = (directory.join("files/etc"), directory.join("files/units"));
        fs::create_dir_all(&etc).expect("directory should be accessible");
        fs::create_dir_all(&units).expect("directory should be accessible");
        let hosts: String = (1..=9)
            .map(|number| format!("{} {}\n", address(number), self::name(number)))
            .collect();
        fs::write(etc.join("hosts"), format!("127.0.0.1 localhost\n{hosts}")).expect("file should be writable");
        fs::write(etc.join("hostname"), format!("{name}\n")).expect("file should be writable");
        for (name, unit, files) in services {
            fs::write(units.join(name), unit).expect("unit file should be writable");
            for (path, text) in *files {
                let path = etc.join(path);
                fs::create_dir_all(path.parent().expect("directory should be accessible")).expect("directory should be accessible");
                fs::write(path, text).expect("file should be writable");
            }
        }
        let systemd = Systemd::boot(&namespace, &directory)?;
        systemd.run("hostname", &[&name]);
        Some(Existing {
            systemd,
            name,
            address: own,
            _namespace: namespace,
        })
    }

    /// The machine with the delivered unit of an agent, which has `environment` and writes [`LOG`], and nothing of a fleet.
    pub fn new_machine(
        &self,
        number: u8,
        environment: &BTreeMap<String, String>,
    ) -> Option<Existing> {
        let agents = AgentsUnit::new(environment);
        self.bare_machine(number, &[agents.service(&agents.files())])
    }

    /// Waits until the machine's HAProxy answers requests.
    pub fn wait_served(&self, machine: &Existing) {
        wait_until("HAProxy serves", PATIENCE, || {
            ask_from(&self.outside, machine.web(), Duration::from_secs(2)).is_ok()
        });
    }

    /// Begins to ask `machines` in turn, `rate` times a second, each time on a new connection.
    pub fn load(&self, machines: &[&Existing], rate: u32) -> Load {
        let targets = machines.iter().map(|machine| machine.web()).collect();
        Load::start(&self.outside, Plan { targets, rate })
    }
}

impl Default for Site {
    fn default() -> Self {
        Self::new()
    }
}

impl AgentsUnit {
    /// The unit with `environment`, which writes [`LOG`].
    pub fn new(environment: &BTreeMap<String, String>) -> Self {
        let unit = fs::read_to_string(repository().join("deploy/systemd").join(UNIT));
        let mut service =
            format!("[Service]\nStandardOutput=append:{LOG}\nStandardError=append:{LOG}\n");
        for (name, value) in environment {
            service += &format!("Environment={name}={value}\n");
        }
        let with = |file: &str, line: String| {
            let before = fs::read_to_string(Path::new("/etc").join(file));
            before.expect("passwd and group should be readable") + &line
        };
        let home = "/var/lib/hafleet:/usr/sbin/nologin";
        Self {
            text: unit.expect("unit file should be readable").replace("[Service]\n", &service),
            users: with("passwd", format!("hafleet:x:{USER}:{USER}::{home}\n")),
            groups: with("group", format!("hafleet:x:{USER}:\n")),
        }
    }

    /// The unit itself.
    pub fn text(&self) -> &str {
        &self.text
    }

    /// The files that belong to it, for [`Self::service`].
    pub fn files(&self) -> [(&str, &str); 2] {
        [("passwd", &self.users), ("group", &self.groups)]
    }

    /// The unit with those `files`.
    pub fn service<'a>(&'a self, files: &'a [(&'a str, &'a str)]) -> Service<'a> {
        (UNIT, &self.text, files)
    }
}

impl Way {
    /// The unit, as its packages have it, but for the log, which nobody takes here.
    pub fn unit(self) -> String {
        let (files, master, start) = match self {
            Self::Debian => ("-f $CONFIG", "-S /run/haproxy-master.sock", "always"),
            Self::RedHat => ("-f $CONFIG -f $CFGDIR", "", "no"),
        };
        format!(
            "[Unit]\nDescription=HAProxy\nDefaultDependencies=no\n[Service]\nType=notify\nKillMode=mixed\nRestart={start}\nSuccessExitStatus=143\n\
             EnvironmentFile=-/etc/default/haproxy\nEnvironmentFile=-/etc/sysconfig/haproxy\n\
             Environment=CONFIG=/etc/haproxy/haproxy.cfg CFGDIR=/etc/haproxy/conf.d\n\
             ExecStart=/usr/sbin/haproxy -Ws {files} -p /run/haproxy.pid {master}\n\
             ExecReload=/usr/sbin/haproxy {files} -c -q\nExecReload=/bin/kill -USR2 $MAINPID\n"
        )
    }
}

impl Existing {
    /// Where clients reach its site.
    pub fn web(&self) -> SocketAddr {
        (self.address, 80).into()
    }

    /// Runs `hafleet` with `words`, as root on the machine.
    pub fn hafleet(&self, words: &[&str]) -> Said {
        self.run("hafleet", words)
    }

    /// Runs a program, as root on the machine.
    pub fn run(&self, program: &str, words: &[&str]) -> Said {
        let begun = Instant::now();
        let Output {
            status,
            stdout,
            stderr,
        } = self.systemd.run(program, words);
        let text = [stdout, stderr].map(|bytes| String::from_utf8_lossy(&bytes).into_owned());
        Said {
            code: status.code(),
            text: text.concat(),
            took: begun.elapsed(),
        }
    }

    /// Its file `path`.
    pub fn read(&self, path: &str) -> String {
        fs::read_to_string(self.systemd.file(path)).unwrap_or_default()
    }

    /// The runtime socket that hafleet has HAProxy make, as the configuration `path` names it.
    pub fn own_socket(&self, path: &str) -> String {
        let text = self.read(path);
        let mut lines = text
            .lines()
            .filter_map(|line| line.trim().strip_prefix("stats socket "));
        let socket = lines.find(|words| words.contains("/haproxy-"));
        let socket = socket.and_then(|words| words.split(' ').next());
        socket.unwrap_or_else(|| panic!("{text}")).to_owned()
    }

    /// What HAProxy does with the server `server` of the backend `site`, as it says on the runtime socket `path`.
    pub fn server_state(&self, path: &str, server: &str) -> String {
        let stat = self.tell(path, "show stat");
        let row = stat
            .lines()
            .find(|line| line.starts_with(&format!("site,{server},")));
        let status = row.and_then(|row| row.split(',').nth(17));
        status.unwrap_or_else(|| panic!("{stat}")).to_owned()
    }

    /// What HAProxy answers to `command` on the runtime socket `path`.
    pub fn tell(&self, path: &str, command: &str) -> String {
        // The path of a socket has to be short, and this one leads through the machine's first process.
        let path = self.systemd.file(path);
        let mut stream =
            UnixStream::connect(&path).unwrap_or_else(|error| panic!("{path:?}: {error}"));
        stream
            .write_all(format!("{command}\n").as_bytes())
            .expect("socket should accept the command");
        // A master answers until it hears that nothing more is asked.
        stream
            .shutdown(Shutdown::Write)
            .expect("socket should be open");
        let mut answer = String::new();
        stream.read_to_string(&mut answer).expect("response should be valid");
        answer
    }

    /// The process that serves, by the runtime socket `path`.
    pub fn serving_process(&self, path: &str) -> String {
        let info = self.tell(path, "show info");
        let line = info.lines().find_map(|line| line.strip_prefix("Pid: "));
        line.unwrap_or_else(|| panic!("{info}")).to_owned()
    }
}

impl Said {
    /// The same, which has ended with `code`.
    ///
    /// # Panics
    /// When it has not.
    #[track_caller]
    pub fn expect_code(self, code: i32) -> Self {
        assert_eq!(self.code, Some(code), "{}", self.text);
        self
    }

    /// The same, whose text has all of `parts`.
    ///
    /// # Panics
    /// When it lacks one.
    #[track_caller]
    pub fn expect(self, parts: &[&str]) -> Self {
        for part in parts {
            assert!(
                self.text.contains(part),
                "{part:?} is not in:\n{}",
                self.text
            );
        }
        self
    }
}

/// Whether `program` can be run here; says so when it cannot.
pub fn has(program: &str) -> bool {
    let found = Command::new("sh")
        .args(["-c", "command -v \"$0\"", program])
        .output();
    let found = found.is_ok_and(|output| output.status.success());
    if !found {
        eprintln!("skipped: {program} is not installed");
    }
    found
}

fn address([a, b, c]: [u8; 3], last: u8) -> Ipv4Addr {
    Ipv4Addr::new(a, b, c, last)
}

fn name(number: u8) -> String {
    match number {
        WITNESS => "witness".to_owned(),
        number => format!("lb{number}"),
    }
}
