//! `hafleet update`: a cloud of the test's own, a real HAProxy on a socket in the test's directory, and no fleet.

mod instances;
mod processes;

use std::fs;
use std::io::{self, Read, Write};
use std::net::{Ipv4Addr, TcpListener};
use std::os::unix::fs::MetadataExt as _;
use std::os::unix::net::UnixStream;
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::time::Duration;

use hafleet_tests::aws::{Cloud, Fault, KEY, REGION};
use hafleet_tests::client::{Client, Finished};
use hafleet_tests::machine::hafleet;
use hafleet_tests::process::Process;
use hafleet_tests::scratch::Scratch;
use hafleet_tests::{wait_for, wait_until};
use rustix::process::Signal;

const LIMIT: Duration = Duration::from_secs(30);

/// The words for the instances of the group `web`.
const WEB: [&str; 2] = ["--security-group", "web"];

/// A directory as a user of cron has it: a template, a configuration, a pid file.
struct Desk {
    scratch: Scratch,
    cloud: Cloud,
}

impl Desk {
    fn new() -> Self {
        let desk = Self {
            scratch: Scratch::new(),
            cloud: Cloud::start(),
        };
        desk.scratch.directory("etc");
        desk.write_template(&[]);
        desk
    }

    /// One with an instance in the group `web`; that group, and the instance.
    fn with_one() -> (Self, String, String) {
        let desk = Self::new();
        let web = desk.cloud.add_group("web");
        let one = desk.cloud.add(&web, &[]);
        (desk, web, one)
    }

    fn path(&self, name: &str) -> PathBuf {
        self.scratch.path().join("etc").join(name)
    }

    /// A template that answers with the instances, and has these lines too.
    fn write_template(&self, lines: &[&str]) {
        let template = format!(
            "\
defaults
    mode http
    timeout connect 5s
    timeout client 5s
    timeout server 5s
frontend web
    bind unix@{}
    http-request return status 200 content-type text/plain string \"ids: {{% for instance in instances %}}{{{{ instance.id }}}} {{% endfor %}}\"
    {}
",
            self.path("web.sock").display(),
            lines.join("\n    ")
        );
        fs::write(self.path("haproxy.j2"), template).unwrap();
    }

    fn command(&self, arguments: &[&str]) -> Command {
        let mut command = Command::new(hafleet());
        command.arg("update").args(arguments);
        command.arg("--output").arg(self.path("haproxy.cfg"));
        command.arg("--template").arg(self.path("haproxy.j2"));
        command.arg("--pid").arg(self.path("haproxy.pid"));
        command
            .env("AWS_ENDPOINT_URL", self.cloud.endpoint())
            .env("AWS_ACCESS_KEY_ID", KEY)
            .env("AWS_SECRET_ACCESS_KEY", "nobody checks it")
            .env("AWS_REGION", REGION)
            .env("AWS_EC2_METADATA_DISABLED", "true")
            .env("AWS_CONFIG_FILE", "/dev/null")
            .env("AWS_SHARED_CREDENTIALS_FILE", "/dev/null")
            .env_remove("AWS_PROFILE")
            .env_remove("AWS_SESSION_TOKEN");
        command
    }

    fn run(&self, command: Command) -> Finished {
        let client = Client {
            namespace: None,
            endpoints: Vec::new(),
            identity: None,
            scratch: &self.scratch,
        };
        client.finish(command)
    }

    fn update(&self, arguments: &[&str]) -> Finished {
        self.run(self.command(arguments))
    }

    /// An update that ends with `code`, and says all `words`.
    #[track_caller]
    fn refuses(&self, arguments: &[&str], code: i32, words: &[&str]) {
        let refused = self.update(arguments).expect_code(code);
        refused.expect_complaint(words);
    }

    fn config(&self) -> String {
        fs::read_to_string(self.path("haproxy.cfg")).unwrap()
    }

    fn pid(&self) -> Option<u32> {
        let text = fs::read_to_string(self.path("haproxy.pid")).ok()?;
        text.trim().parse().ok()
    }

    /// The ids that HAProxy answers with.
    fn served(&self) -> io::Result<Vec<String>> {
        let stream = UnixStream::connect(self.path("web.sock"))?;
        stream.set_read_timeout(Some(LIMIT))?;
        answered(stream)
    }

    fn expect_served(&self, ids: &[&str]) {
        assert_eq!(self.served().unwrap(), sorted(ids));
    }

    /// What is in the directory, without the runtime's own.
    fn files(&self) -> Vec<String> {
        let entries = fs::read_dir(self.path("")).unwrap().flatten();
        let mut names: Vec<_> = entries
            .map(|entry| entry.file_name().into_string().unwrap())
            .collect();
        names.sort();
        names
    }
}

fn sorted<'i>(ids: &[&'i str]) -> Vec<&'i str> {
    let mut ids = ids.to_vec();
    ids.sort_unstable();
    ids
}

/// A listener on a port that was free.
fn listen() -> TcpListener {
    TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).unwrap()
}

/// The ids in the answer to a request.
fn answered(mut stream: impl Read + Write) -> io::Result<Vec<String>> {
    stream.write_all(b"GET / HTTP/1.0\r\n\r\n")?;
    let mut answer = String::new();
    stream.read_to_string(&mut answer)?;
    let body = answer.split_once("\r\n\r\n").unwrap_or_default().1;
    Ok(body.split_whitespace().skip(1).map(str::to_owned).collect())
}

impl Drop for Desk {
    fn drop(&mut self) {
        let config = self.path("haproxy.cfg");
        let entries = fs::read_dir("/proc").unwrap().flatten();
        let pids = entries.filter_map(|entry| entry.file_name().to_str()?.parse::<u32>().ok());
        for pid in pids {
            let command = fs::read(format!("/proc/{pid}/cmdline")).unwrap_or_default();
            let mut words = command.split(|byte| *byte == 0);
            if words.any(|word| word == config.as_os_str().as_encoded_bytes())
                && let Some(process) = Process::find(pid)
            {
                process.signal(Signal::KILL);
            }
        }
    }
}

#[test]
fn haproxy_follows_the_instances_and_is_left_alone_between() {
    let (desk, web, one) = Desk::with_one();
    let first = desk.update(&WEB).expect_code(0);
    assert!(first.stdout.contains("HAProxy started"), "{first}");
    desk.expect_served(&[&one]);
    let (pid, inode) = (
        desk.pid().unwrap(),
        fs::metadata(desk.path("haproxy.cfg")).unwrap().ino(),
    );

    let again = desk.update(&WEB).expect_code(0);
    assert_eq!((again.stdout.as_str(), again.stderr.as_str()), ("", ""));
    let metadata = fs::metadata(desk.path("haproxy.cfg")).unwrap();
    assert_eq!((desk.pid(), metadata.ino()), (Some(pid), inode));

    let two = desk.cloud.add(&web, &[]);
    let after = desk.update(&WEB).expect_code(0);
    assert!(after.stdout.contains("HAProxy reloaded"), "{after}");
    desk.expect_served(&[&one, &two]);
    assert_ne!(desk.pid(), Some(pid));
    wait_until("the old process exits", LIMIT, || {
        Process::find(pid).is_none()
    });
    assert_eq!(
        desk.files(),
        ["haproxy.cfg", "haproxy.j2", "haproxy.pid", "web.sock"]
    );
}

#[test]
fn whatever_goes_wrong_changes_nothing() {
    let (desk, web, one) = Desk::with_one();
    desk.update(&WEB).expect_code(0);
    let (before, pid) = (desk.config(), desk.pid());
    let expect_unchanged = || {
        assert_eq!((desk.config(), desk.pid()), (before.clone(), pid));
        desk.expect_served(&[&one]);
    };

    desk.cloud.add(&web, &[]);
    for (fault, code, word) in [
        (Fault::Down, 4, "does not answer"),
        (Fault::Throttled, 4, "RequestLimitExceeded"),
        (Fault::Denied, 3, "UnauthorizedOperation"),
        (Fault::OtherPage, 1, "no whole answer"),
    ] {
        desk.cloud.gate().set(fault);
        desk.refuses(&WEB, code, &[word]);
        expect_unchanged();
    }
    desk.cloud.gate().set(Fault::Slow);
    desk.refuses(
        &["--security-group", "web", "--timeout", "1s"],
        4,
        &["--timeout"],
    );
    expect_unchanged();
    desk.cloud.mend();

    let nobody = ["--security-group", "nobody"];
    desk.refuses(&nobody, 3, &["nobody", "--allow-empty"]);
    expect_unchanged();
    desk.refuses(
        &["--security-group", "web", "nobody"],
        3,
        &["no running instance was found in nobody"],
    );
    expect_unchanged();

    desk.write_template(&["nonsense of a line"]);
    desk.refuses(
        &WEB,
        2,
        &[
            "HAProxy refuses",
            "haproxy.cfg:9",
            "line 9 would be: nonsense of a line",
        ],
    );
    expect_unchanged();
    desk.write_template(&["{{ instance.id }}"]);
    desk.refuses(&WEB, 2, &["haproxy.j2:9"]);
    expect_unchanged();
    assert_eq!(
        desk.files(),
        ["haproxy.cfg", "haproxy.j2", "haproxy.pid", "web.sock"]
    );

    desk.write_template(&[]);
    desk.update(&[&nobody[..], &["--allow-empty"]].concat())
        .expect_code(0);
    desk.expect_served(&[]);
}

#[test]
fn the_command_line_and_the_template_of_the_script_work_as_they_stand() {
    let (desk, _, one) = Desk::with_one();
    let template = format!(
        "\
defaults
    mode http
    timeout connect 5s
    timeout client 5s
    timeout server 5s
frontend web
    bind unix@{}
    ## who is there
    % for instance in instances['web']:
    http-request return status 200 content-type text/plain string \"ids: ${{ instance.id }}\"
    % endfor
    default_backend servers
backend servers
    % for instance in instances['web']:
    server ${{ instance.id }} ${{ instance.private_dns_name }}:80
    % endfor
",
        desk.path("web.sock").display()
    );
    fs::write(desk.path("haproxy.j2"), template.replace('\n', "\r\n")).unwrap();
    let update = ["--security-group", "web", "--safe-mode", "--region", REGION];
    // It was launched just now.
    desk.update(&[&update[..], &["--delay", "3600"]].concat())
        .expect_refusal(3, &["no running instance"]);
    wait_for("the instance is two seconds old", LIMIT, || {
        let done = desk.update(&[&update[..], &["--delay", "2", "--sleep", "0"]].concat());
        match done.code {
            Some(0) => Ok(()),
            _ => Err(done),
        }
    });
    desk.expect_served(&[&one]);
    let server = format!("server {one} {}:80", desk.cloud.private_ip(&one));
    assert!(desk.config().contains(&server), "{}", desk.config());

    fs::write(desk.path("haproxy.j2"), "global\n<% import os %>\n").unwrap();
    desk.refuses(&update, 2, &["haproxy.j2:2", "Python is not run"]);
    desk.refuses(
        &["--security-group", "web", "--eip", "192.0.2.1"],
        2,
        &["Elastic IPs"],
    );
}

#[test]
fn at_an_interval_it_goes_on_through_faults_until_it_is_told_to_end() {
    let (desk, web, one) = Desk::with_one();
    desk.cloud.break_down();
    let mut child = desk
        .command(&["--security-group", "web", "--interval", "200ms"])
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .spawn()
        .unwrap();
    let serves = |ids: &[&str]| {
        let ids = sorted(ids);
        wait_for("HAProxy serves the expected instances", LIMIT, || match desk.served() {
            Ok(served) if served == ids => Ok(()),
            other => Err(format!("{other:?}")),
        });
    };
    desk.cloud.mend();
    serves(&[&one]);
    desk.cloud.gate().set(Fault::Throttled);
    let two = desk.cloud.add(&web, &[]);
    desk.cloud.mend();
    serves(&[&one, &two]);
    let process = Process::find(child.id()).unwrap();
    process.signal(Signal::TERM);
    let status = wait_for("the command exits", LIMIT, || match child.try_wait().unwrap() {
        Some(status) => Ok(status),
        None => Err("still running"),
    });
    assert_eq!(status.code(), Some(0));
    desk.expect_served(&[&one, &two]);
}
