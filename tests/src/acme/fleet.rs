//! The fixture for ACME tests: a fleet with its own DNS server (Knot), two mock CAs and an adjustable clock.

use std::cell::Cell;
use std::path::PathBuf;
use std::process::Command;

use hafleet_api::v1;
use jiff::SignedDuration;

use super::{IssuedCertificate, MockCa};
use crate::fleet::{FLEET_TIMEOUT, FleetBuilder};
use crate::knot::{Knot, TSIG_SECRET};
use crate::{CommandOutput, Fleet, clock, wait_for};

/// A running fleet whose agents resolve names through [`Self::knot`]. `www.example.com` points to all nodes.
pub struct AcmeFleet {
    pub fleet: Fleet,
    pub knot: Knot,
    /// The default CA. In the entries passed to [`Self::spec`], the placeholder `FIRST` refers to this CA.
    pub ca: MockCa,
    /// The CA for the placeholder `SECOND`.
    pub second_ca: MockCa,
    /// The file that the agents see as `/etc/resolv.conf`.
    pub resolv_conf: PathBuf,
    /// The sum of all durations passed to [`Self::advance_clocks`].
    clock_offset: Cell<SignedDuration>,
}

impl AcmeFleet {
    pub fn start(nodes: u8) -> Self {
        Self::from_builder(Fleet::builder().nodes(nodes))
    }

    pub fn from_builder(builder: FleetBuilder) -> Self {
        let mut fleet = builder.prepare();
        // Knot and the CAs run in `outside`, the clients' network namespace.
        let outside = fleet.outside_address();
        let knot = fleet.outside().run(|| Knot::start_on_port_53(outside));
        let resolv_conf = fleet
            .scratch()
            .file("resolv.conf", &format!("nameserver {outside}\n"));
        let secret = fleet.scratch().file("key", TSIG_SECRET);
        for number in fleet.node_numbers() {
            let settings = fleet.node_mut(number).settings_mut();
            settings.use_resolv_conf(&resolv_conf);
            settings
                .extra_sections
                .push(format!("[dns_keys.fleet]\nsecret_file = {secret:?}"));
            clock::enable(settings);
            fleet.node(number).start_agent();
        }
        fleet.wait_formed();
        let fixture = Self {
            ca: MockCa::start(fleet.outside(), outside),
            second_ca: MockCa::start(fleet.outside(), outside),
            fleet,
            knot,
            resolv_conf,
            clock_offset: Cell::default(),
        };
        fixture.point_at_fleet("www");
        fixture
    }

    /// Gives the name `{owner}.example.com` an A record for each node. `owner` is a label such as `www`.
    pub fn point_at_fleet(&self, owner: &str) {
        let nodes = self.fleet.node_numbers().into_iter();
        let records: Vec<_> = nodes
            .map(|number| format!("A {}", self.fleet.node(number).address()))
            .collect();
        self.knot.set_records(
            owner,
            &records.iter().map(String::as_str).collect::<Vec<_>>(),
        );
    }

    /// Returns a spec that orders `certificates` and serves them all on port 443. Each entry is a YAML mapping without
    /// its braces, such as `names: [www.example.com]`. The certificates are named `c0`, `c1` and so on.
    ///
    /// An entry may contain placeholders. `FIRST` and `SECOND` expand to the fields that select one of the mock CAs, as
    /// in `issuers: [{SECOND}]`. `KNOT` expands to [`Self::dns_provider`].
    ///
    /// The spec ends with its `files` section, so a caller can append files.
    pub fn spec(&self, certificates: &[impl AsRef<str>]) -> String {
        let names: Vec<_> = (0..certificates.len())
            .map(|number| format!("c{number}"))
            .collect();
        let entries = certificates.iter().zip(&names).map(|(fields, name)| {
            let fields = fields.as_ref();
            let issuers = if fields.contains("issuers") {
                ""
            } else {
                ", issuers: [{FIRST}]"
            };
            format!("  - {{name: {name}, {fields}{issuers}}}\n")
        });
        let issuer_fields = |name: &str, ca: &MockCa| {
            format!(
                "name: {name}, directory: '{}', ca: {name}.pem",
                ca.directory_url()
            )
        };
        let entries = entries
            .collect::<String>()
            .replace("FIRST", &issuer_fields("first", &self.ca))
            .replace("SECOND", &issuer_fields("second", &self.second_ca))
            .replace("KNOT", &self.dns_provider());
        // Port 80 is for HTTP-01 challenges.
        let binds = format!(
            "    binds:\n      - {{address: node, port: 80}}\n      - {{address: node, port: 443, tls: {{certificates: {names:?}}}}}\n"
        );
        format!(
            "{}\ncertificates:\n{entries}files:\n  first.pem: {:?}\n  second.pem: {:?}\n",
            self.fleet.spec("first").replacen("    binds:\n", &binds, 1),
            self.ca.server_pem(),
            self.second_ca.server_pem()
        )
    }

    /// Returns the YAML for a spec's DNS `provider` field, which makes the fleet update records in Knot.
    pub fn dns_provider(&self) -> String {
        format!(
            "{{rfc2136: {{server: '{}', key: fleet}}}}",
            self.knot.address()
        )
    }

    pub fn apply(&self, certificates: &[impl AsRef<str>]) {
        self.fleet.apply_and_wait(1, &self.spec(certificates));
    }

    pub fn plan(&self, certificates: &[&str]) -> CommandOutput {
        let file = self
            .fleet
            .scratch()
            .file("planned.yaml", &self.spec(certificates));
        self.fleet.client().run(&["plan", file.to_str().unwrap()])
    }

    /// Requests an immediate renewal of the first certificate.
    pub fn renew(&self) {
        self.fleet
            .client()
            .run(&["certificate", "renew", "c0"])
            .expect_code(0);
    }

    /// Moves the clocks of all agents and both CAs forward.
    pub fn advance_clocks(&self, duration: SignedDuration) {
        let offset = self.clock_offset.get() + duration;
        self.clock_offset.set(offset);
        self.ca.state().clock_offset = offset;
        self.second_ca.state().clock_offset = offset;
        for number in self.fleet.node_numbers() {
            clock::set_offset(self.fleet.node(number).settings(), offset.as_secs());
        }
    }

    /// Restarts the leader's agent. In a fleet with several nodes, this moves leadership to another node.
    pub fn restart_leader(&self) {
        let leader = self.fleet.node(self.fleet.wait_leader());
        leader.terminate_agent();
        leader.start_agent();
        self.fleet.wait_formed();
    }

    /// Returns the ACME order status of each certificate, as the leader reports it. The list is sorted as in the spec.
    pub fn orders(&self) -> Result<Vec<v1::CertificateOrder>, String> {
        let output = self
            .fleet
            .client()
            .run(&["certificate", "list", "--output", "json"]);
        match output.code {
            Some(0) => Ok(output.json::<v1::ListCertificatesResponse>().orders),
            _ => Err(output.to_string()),
        }
    }

    /// Waits until the first certificate reports a problem that contains `fragment`, and its order is no longer
    /// running. Returns that certificate's status.
    pub fn wait_problem(&self, fragment: &str) -> v1::CertificateOrder {
        wait_for(
            &format!("the order reports {fragment:?}"),
            FLEET_TIMEOUT,
            || {
                let order = self.orders()?.into_iter().next().unwrap_or_default();
                match order.problem.contains(fragment) && !order.is_running {
                    true => Ok(order),
                    false => Err(format!("{order:?}")),
                }
            },
        )
    }

    /// Returns what `openssl s_client` prints for a handshake with node 1 that requests `server_name`.
    pub fn handshake(&self, server_name: &str) -> String {
        let mut command = Command::new("openssl");
        let address = format!("{}:443", self.fleet.node(1).address());
        command.args(["s_client", "-connect", &address, "-servername", server_name]);
        self.fleet.client().run_command(command).stdout
    }

    /// Returns the certificate that clients receive for `name`. Returns `None` unless that certificate comes from a
    /// mock CA and covers `name`.
    pub fn served(&self, name: &str) -> Option<IssuedCertificate> {
        let handshake = self.handshake(name);
        [&self.ca, &self.second_ca].into_iter().find_map(|ca| {
            let is_served = |issued: &&IssuedCertificate| {
                issued.names.iter().any(|issued_name| issued_name == name)
                    && handshake.contains(&issued.pem)
            };
            ca.state().issued.iter().find(is_served).cloned()
        })
    }

    /// Waits until the certificate that clients receive for `name` differs from `previous`, and returns it.
    pub fn wait_served(
        &self,
        name: &str,
        previous: Option<&IssuedCertificate>,
    ) -> IssuedCertificate {
        wait_for(
            &format!("clients receive a new certificate for {name}"),
            FLEET_TIMEOUT,
            || {
                let served = self
                    .served(name)
                    .filter(|served| previous.is_none_or(|previous| previous.pem != served.pem));
                served.ok_or_else(|| format!("{:?}", self.orders()))
            },
        )
    }
}
