//! Routine maintenance of three Debian machines under load, with the real package, units and system tools.

use std::fs;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use std::time::{Duration, Instant};

use hafleet_tests::fleet::FLEET_TIMEOUT;
use hafleet_tests::host::{hafleet_binary, previous_hafleet, repository_root};
use hafleet_tests::https_server::{HttpsServer, format_response};
use hafleet_tests::load::{Load, LoadPlan};
use hafleet_tests::package::build_deb_for_debian;
use hafleet_tests::site::{OUTSIDE_ADDRESS, Site, SiteMachine};
use hafleet_tests::vip::FREE_ADDRESSES;
use hafleet_tests::{repeat_for, wait_for};

const VIP: Ipv4Addr = FREE_ADDRESSES[0];
const REQUESTS_PER_SECOND: u32 = 40;
/// The requests that may be in flight when the VIP moves: those of a tenth of a second.
const MAX_IN_FLIGHT: u64 = REQUESTS_PER_SECOND as u64 / 10;
/// How long the fleet is observed after each step. A failover takes less than this.
const SETTLE_TIME: Duration = Duration::from_secs(5);

const FIREWALL: &str = "flush ruleset
table inet filter {
  chain input {
    type filter hook input priority filter; policy drop
    ct state established,related accept
    iif lo accept
    meta l4proto { vrrp, igmp, icmp } accept
    tcp dport { 80, 7440, 7441 } accept
  }
}
";

struct Night {
    machines: Vec<SiteMachine>,
    site: Site,
    root: PathBuf,
}

/// Runs `script` on `machine`, and returns its output.
#[track_caller]
fn sh(machine: &SiteMachine, script: &str) -> String {
    let environment = [
        "-i",
        "HOME=/root",
        "PATH=/usr/sbin:/usr/bin",
        "DEBIAN_FRONTEND=noninteractive",
    ];
    let output = machine.run("env", &[&environment[..], &["sh", "-ec", script]].concat());
    assert_eq!(
        output.code,
        Some(0),
        "{}: {script}: {}",
        machine.name,
        output.text
    );
    output.text
}

#[track_caller]
fn wait_success(machine: &SiteMachine, script: &str) {
    wait_for(script, FLEET_TIMEOUT, || {
        let output = sh(
            machine,
            &format!("{{ {script}; }} && echo succeeded || true"),
        );
        output.contains("succeeded").then_some(()).ok_or(output)
    });
}

fn holds_vip(machine: &SiteMachine) -> bool {
    sh(machine, "ip -o address").contains(&format!(" {VIP}/"))
}

impl Night {
    /// Installs the fleet as the manual describes. The servers use TLS, whose defaults differ between HAProxy versions.
    fn set_up() -> Option<Self> {
        let root = std::env::var_os("HAFLEET_DEBIAN_ROOT");
        let root = root.map_or_else(
            || repository_root().join(".tools/roots/maintenance"),
            PathBuf::from,
        );
        assert!(
            root.join(".complete").exists(),
            "`make test-long` creates {root:?}"
        );
        let site = Site::new();
        let shared = site.shared_dir();
        build_deb_for_debian(
            &shared,
            1,
            &previous_hafleet().unwrap_or_else(hafleet_binary),
        );
        build_deb_for_debian(&shared, 2, &hafleet_binary());
        let server = HttpsServer::bind(&site.outside, OUTSIDE_ADDRESS);
        let spec = format!(
            "version: 1
addresses: [{{ip: {VIP}}}]
files: {{ca.pem: {:?}}}
frontends: [{{name: web, binds: [{{port: 80}}], log: {{target: /dev/log}}, default_backend: app}}]
backends:
- name: app
  health_check: {{type: http}}
  servers: [{{name: app1, address: {OUTSIDE_ADDRESS}, port: {}, tls: {{ca: ca.pem}}}}]
",
            server.certificate_pem,
            server.address.port()
        );
        server.serve(|_| format_response(200, &[], "served"));
        fs::write(shared.join("spec.yaml"), spec).unwrap();

        let machines = (1..=3).map(|number| site.boot_debian(number, &root));
        let machines: Vec<_> = machines.collect::<Option<_>>()?;
        for machine in &machines {
            machine.systemd.write("/etc/nftables.conf", FIREWALL);
            sh(
                machine,
                "systemctl reload nftables; dpkg --install /srv/hafleet_1.deb",
            );
            if machine.name == "lb1" {
                sh(machine, "hafleet init --fleet shop");
            } else {
                sh(&machines[0], "hafleet node token --out /srv/token");
                sh(
                    machine,
                    "hafleet init --join lb1 --token-file /srv/token; rm /srv/token",
                );
                sh(
                    machine,
                    "hafleet pki issue --person root --role admin --out /root/.config/hafleet/identity",
                );
            }
        }
        sh(&machines[0], "hafleet apply /srv/spec.yaml --wait 60s");
        for machine in &machines {
            let name = &machine.name;
            let settings = format!(
                "HAFLEET_NODE={name}\nHAFLEET_ENDPOINT={name},lb1,lb2,lb3\nHAFLEET_IDENTITY=/etc/hafleet/drainer\n"
            );
            machine.systemd.write("/etc/hafleet/drain.env", &settings);
            sh(
                machine,
                &format!(
                    "hafleet pki issue --person {name}-drain --role operator --out /etc/hafleet/drainer"
                ),
            );
            sh(machine, "systemctl enable --now hafleet-drain");
        }
        let night = Self {
            machines,
            site,
            root,
        };
        night.wait_healthy();
        Some(night)
    }

    /// Waits until the fleet has no warning and no drained node, and every node is in the VIP's failover order.
    fn wait_healthy(&self) {
        for machine in &self.machines {
            wait_success(
                machine,
                &format!("[ $(cat /var/lib/hafleet/vrrp/place-{VIP}) -gt 0 ]"),
            );
            wait_success(machine, "hafleet check health");
        }
    }

    fn vip_acquisitions(&self) -> usize {
        let logs = self
            .machines
            .iter()
            .map(|machine| sh(machine, "journalctl --unit hafleet-vrrp"));
        logs.map(|log| log.matches("Entering MASTER STATE").count())
            .sum()
    }

    fn start_load(&self, nodes: &[SiteMachine]) -> Load {
        let targets = nodes.iter().map(SiteMachine::http_address);
        let plan = LoadPlan {
            targets: targets.chain([SocketAddr::from((VIP, 80))]).collect(),
            rate: REQUESTS_PER_SECOND,
        };
        Load::start(&self.site.outside, plan)
    }

    /// Runs `action` for each machine in turn. No request to the VIP or to any node may fail, and the VIP must stay.
    fn step(&self, name: &str, action: impl Fn(&SiteMachine)) {
        let (load, acquisitions) = (self.start_load(&self.machines), self.vip_acquisitions());
        assert!(acquisitions > 0, "keepalived logs each acquisition");
        self.machines.iter().for_each(action);
        repeat_for(Instant::now(), SETTLE_TIME, || {});
        eprintln!("{name}: {}", load.stop_expecting_no_errors());
        assert_eq!(
            self.vip_acquisitions(),
            acquisitions,
            "{name} moved the VIP"
        );
    }

    /// Waits for `haproxy-outdated` to mention `cause`, and applies its remedy.
    fn reload_outdated(&self, cause: &str) {
        self.step("reload HAProxy", |machine| {
            let name = &machine.name;
            wait_success(
                machine,
                &format!("hafleet status | grep 'node reload {name}'"),
            );
            wait_success(machine, &format!("hafleet status | grep '{cause}'"));
            sh(machine, &format!("hafleet node reload {name}"));
        });
        self.wait_healthy();
    }

    fn reboot(&mut self, number: u8) {
        let (load, index) = (self.start_load(&[]), usize::from(number) - 1);
        let acquisitions = self.vip_acquisitions();
        let machine = self.machines.remove(index);
        let (name, was_holder) = (machine.name.clone(), holds_vip(&machine));
        machine.systemd.shut_down();
        drop(machine);
        wait_success(
            &self.machines[0],
            &format!("hafleet overrides | grep '{name}'"),
        );
        repeat_for(Instant::now(), SETTLE_TIME, || {});
        self.machines
            .insert(index, self.site.boot_debian(number, &self.root).unwrap());
        self.wait_healthy();
        let log = sh(&self.machines[index], "journalctl --identifier systemd");
        let (_, after_drain) = log.split_once("Stopped hafleet-drain").expect(&log);
        assert!(after_drain.contains("Stopping hafleet-vrrp"), "{log}");
        let stats = load.stop();
        eprintln!("reboot {name}: {stats}");
        assert!(
            stats.failed() <= MAX_IN_FLIGHT * u64::from(was_holder),
            "{stats}"
        );
        assert_eq!(
            self.vip_acquisitions() - acquisitions,
            usize::from(was_holder),
            "moves of the VIP"
        );
    }
}

impl Drop for Night {
    fn drop(&mut self) {
        for machine in self.machines.iter().filter(|_| std::thread::panicking()) {
            let log = machine.run(
                "journalctl",
                &[
                    "--lines=60",
                    "--identifier=hafleet",
                    "--identifier=hafleet-drain",
                    "--identifier=systemd",
                ],
            );
            eprintln!("{}", log.text);
        }
    }
}

#[test]
#[ignore = "needs root"]
fn maintenance_fails_only_requests_in_flight_when_a_vip_moves() {
    let Some(mut night) = Night::set_up() else {
        return;
    };
    night.step("upgrade hafleet", |machine| {
        sh(machine, "dpkg --install /srv/hafleet_2.deb");
        wait_success(machine, "hafleet check health");
    });
    // Both packages link to their binary, so dpkg does not delete it.
    fs::remove_file(night.site.shared_dir().join("hafleet-1")).unwrap();
    night.step("upgrade libssl and run needrestart", |machine| {
        let output = sh(
            machine,
            "dpkg --install /updates/libssl.deb; needrestart -l -r a",
        );
        let (restarted, deferred) = output.split_once("being deferred").expect(&output);
        assert!(restarted.contains("hafleet.service"), "{output}");
        assert!(deferred.contains("hafleet-vrrp.service"), "{output}");
    });
    night.reload_outdated("libcrypto.so.3 was replaced");
    night.step("upgrade HAProxy", |machine| {
        sh(
            machine,
            "systemctl restart hafleet; dpkg --install /updates/haproxy.deb; needrestart -l -r a",
        );
    });
    night.reload_outdated("is running, but 3.4");
    night.step("reload the firewall", |machine| {
        sh(machine, "systemctl reload nftables");
    });
    night.step("rotate the logs", |machine| {
        sh(machine, "logrotate --force /etc/logrotate.conf; journalctl --rotate; test -s /var/log/haproxy.log.1");
        wait_success(machine, "test -s /var/log/haproxy.log");
    });
    night.wait_healthy();
    for number in 1..=3 {
        night.reboot(number);
    }
}
