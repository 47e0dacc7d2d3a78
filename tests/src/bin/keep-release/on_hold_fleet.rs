//! Creates and archives a demo fleet that is on hold after a restore. The fleet also has a team's part, sign-in rules,
//! admissions, blocks, maintenance, a feed, finished rollouts and unfinished ACME orders.

use std::fs;
use std::net::Ipv4Addr;
use std::path::Path;
use std::process::Command;

use hafleet_tests::acme::{MockCa, Response};
use hafleet_tests::demo::Demo;
use hafleet_tests::fleet::FLEET_TIMEOUT;
use hafleet_tests::host::hafleet_binary;
use hafleet_tests::oidc::SigningKey;
use hafleet_tests::released::fleet::{
    BACKUP, BACKUP_KEY, DIR_PLACEHOLDER, ID_TOKEN, SESSION, add_vip_subnet,
};
use hafleet_tests::scratch::ScratchDir;
use hafleet_tests::{CliClient, CommandOutput, wait_for};
use jiff::Timestamp;
use serde_json::json;

use crate::demo_fleet::pack;

const DAY_SECS: i64 = 24 * 3_600;

const PART: &str = "version: 1
part: shop/cart
routes: [{host: shop.test, path_prefix: /cart/, backend: shop.cart}]
backends: [{name: shop.cart, servers: [{name: one, address: 127.0.0.23, port: 9000}]}]
";

/// Creates the fleet, stops it, and writes it to `archive`.
pub(crate) fn record(archive: &Path) {
    let demo = Demo::start(&hafleet_binary(), ScratchDir::new(), &[], |_| {});
    demo.wait_ready();
    add_vip_subnet(demo.namespace());
    let recorder = Recorder {
        demo: &demo,
        admin: demo.client("127.0.0.11:7440"),
        inputs: ScratchDir::new(),
    };
    let spec = recorder.create_spec();
    recorder.apply(&spec, "--now --wait 30s");
    recorder.wait_rate_limited();
    recorder.add_users_and_part();
    recorder.run("block add 127.0.0.99 --for 20d --owner waf --force");
    recorder.run("block add 127.0.0.99 --for 10d --owner ids --force");

    // A restore puts a running fleet on hold if the backup adds a VIP.
    recorder.run(&format!("backup @DIR@/{BACKUP}"));
    recorder.apply(&spec.replace("[{ip: 192.0.2.20}]", "[]"), "--now");
    recorder.run(&format!(
        "restore @DIR@/{BACKUP} --key @DIR@/{BACKUP_KEY} --yes"
    ));

    // `--accept` stops the demo's simulated traffic from failing the rollout.
    recorder.apply(
        &spec.replace("stable", "promoted"),
        "--accept web --accept site --wait 1m",
    );
    recorder.apply(&spec.replace("stable", "aborted"), "--canary");
    recorder.run("rollout abort");
    recorder.write_input("feed.txt", "127.0.0.98\n");
    recorder.run("file put deny.txt feed.txt --feed --force --wait");
    recorder.run("block add --user-agent GreedyBot --for 20d --force");
    recorder.run("maintenance start --backend site --for 20d --retry-after 2m --except 127.0.0.1");
    recorder.run("maintenance start --host closed.test --wait");
    // Replace the backup with one that matches the archived store.
    recorder.run(&format!("backup @DIR@/{BACKUP}"));
    pack(demo, archive);
}

/// The admin of the fleet that is being recorded.
struct Recorder<'a> {
    demo: &'a Demo,
    admin: CliClient<'a>,
    /// The directory for input files, which are not archived.
    inputs: ScratchDir,
}

impl Recorder<'_> {
    /// Runs `hafleet` with the space-separated `arguments`. `@DIR@` stands for the directory that is archived.
    fn run_as(&self, client: &CliClient<'_>, arguments: &str) -> CommandOutput {
        let arguments = arguments.replace(
            DIR_PLACEHOLDER,
            &self.demo.directory().display().to_string(),
        );
        let arguments: Vec<_> = arguments.split_whitespace().collect();
        let output = client.run_with(&arguments, |command| {
            // In a directory that contains `pki`, the `pki` commands would use that root CA instead of an agent.
            command.current_dir(self.inputs.path());
        });
        output.expect_code(0)
    }

    fn run(&self, arguments: &str) -> CommandOutput {
        self.run_as(&self.admin, arguments)
    }

    /// Writes a file into the commands' working directory.
    fn write_input(&self, name: &str, text: &str) {
        fs::write(self.inputs.path().join(name), text).expect("the input directory is writable");
    }

    fn apply(&self, spec: &str, options: &str) {
        self.write_input("spec.yaml", spec);
        self.run(&format!("apply spec.yaml {options}"));
    }

    /// Creates the keys and CAs that `on_hold.yaml` refers to, and returns that spec with its placeholders replaced.
    fn create_spec(&self) -> String {
        let key = SigningKey::generate("ci");
        self.write_input("keys.json", &json!({"keys": [key.jwk()]}).to_string());
        let now = Timestamp::now().as_second();
        let claims = json!({
            "iss": "https://ci.test/", "aud": "demo", "iat": now, "exp": now + DAY_SECS,
            "sub": "job", "project_id": 42, "ref": "main",
        });
        fs::write(self.demo.directory().join(ID_TOKEN), key.sign(&claims))
            .expect("the fleet's directory is writable");

        let [first, second] = self.start_cas();
        include_str!("on_hold.yaml")
            .replace("@RECIPIENT@", &self.create_backup_key())
            .replace("@FIRST_CA@", &first.directory_url())
            .replace("@SECOND_CA@", &second.directory_url())
    }

    /// Writes [`BACKUP_KEY`], and returns its public key.
    fn create_backup_key(&self) -> String {
        let key = self.demo.directory().join(BACKUP_KEY);
        let age_keygen = |option: &str| {
            let mut command = Command::new("age-keygen");
            command.arg(option).arg(&key);
            self.admin.run_command(command).expect_code(0).stdout
        };
        age_keygen("-o");
        age_keygen("-y").trim().to_owned()
    }

    /// Starts two ACME CAs that never issue a certificate. The first rate-limits the name 127.0.0.11, and keeps other
    /// orders pending. The second rate-limits the account.
    fn start_cas(&self) -> [MockCa; 2] {
        let rate_limit = |detail| {
            Response::problem(429, "rateLimited", detail).with_header("Retry-After", 5 * DAY_SECS)
        };
        let [first, second] = ["first.pem", "second.pem"].map(|file| {
            let ca = MockCa::start(self.demo.namespace(), Ipv4Addr::LOCALHOST);
            self.write_input(file, ca.server_pem());
            ca
        });
        let name_limit = rate_limit("too many certificates (5) already issued for 127.0.0.11");
        first.state().processing_until = Timestamp::MAX;
        first.intercept(move |request, _| {
            let is_limited = request.resource == "new-order" && request.names() == ["127.0.0.11"];
            is_limited.then(|| name_limit.clone())
        });
        let account_limit = rate_limit("too many new orders (300) from this account");
        second.fail("new-order", account_limit);
        [first, second]
    }

    fn wait_rate_limited(&self) {
        wait_for("both CAs have rejected an order", FLEET_TIMEOUT, || {
            let output = self.run("certificate list --output json");
            let rate_limited = output.stdout.matches("too many").count();
            (rate_limited == 2).then_some(()).ok_or(output)
        });
    }

    /// Admits a permanent, a temporary and a revoked user. Then signs in a CI job, which applies the team's part.
    fn add_users_and_part(&self) {
        self.run("pki issue --person ada --out @DIR@/ada");
        self.run("pki issue --person bob --role operator --expires-in 8h --out @DIR@/bob");
        self.run("pki issue --person eve --out @DIR@/eve");
        self.run("pki revoke --person eve");

        let job = CliClient {
            endpoints: Vec::new(),
            identity: Some(self.demo.directory().join(SESSION)),
            ..self.admin.clone()
        };
        let login =
            format!("login 127.0.0.11 --ca @DIR@/admin/ca.pem --token-file @DIR@/{ID_TOKEN}");
        self.run_as(&job, &login);
        self.write_input("cart.yaml", PART);
        self.run_as(&job, "apply cart.yaml --wait 30s");
    }
}
