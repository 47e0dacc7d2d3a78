//! Whatever runs HAProxy, it is reloaded as it has to be, or left alone.

use std::ffi::{OsStr, OsString};
use std::fs;
use std::net::{Ipv4Addr, TcpStream};
use std::os::unix::fs::{MetadataExt as _, chown};
use std::path::Path;
use std::process::{Child, Command, Stdio};

use hafleet_tests::aws::{Cloud, KEY, REGION};
use hafleet_tests::machine::hafleet;
use hafleet_tests::namespace::Namespace;
use hafleet_tests::process::Process;
use hafleet_tests::scratch::Scratch;
use hafleet_tests::systemd::Systemd;
use hafleet_tests::{wait_for, wait_until};
use rustix::process::Signal;

use super::{Desk, LIMIT, WEB, answered, listen};

#[test]
fn a_reload_that_failed_is_tried_again() {
    let (desk, _, one) = Desk::with_one();
    let bind = |address| format!("bind {address}");
    // With -sf HAProxy makes the process before let go of its sockets, and of the UNIX ones for good.
    let own = listen().local_addr().unwrap();
    let expect_served = || {
        let stream = TcpStream::connect(own).unwrap();
        stream.set_read_timeout(Some(LIMIT)).unwrap();
        assert_eq!(answered(stream).unwrap(), [one.as_str()]);
    };
    desk.write_template(&[&bind(own)]);
    desk.update(&WEB).expect_code(0);
    expect_served();
    let pid = desk.pid();

    let taken = listen();
    let other = taken.local_addr().unwrap();
    desk.write_template(&[&bind(own), &bind(other)]);
    for _ in 0..2 {
        desk.refuses(&WEB, 1, &["the next update tries again"]);
        assert!(desk.config().contains(&bind(other)), "the configuration is written");
        expect_served();
    }
    assert!(Process::find(pid.unwrap()).is_some(), "the old process keeps running");
    drop(taken);
    let last = desk.update(&WEB).expect_code(0);
    assert!(last.stdout.contains("HAProxy reloaded"), "{last}");
    expect_served();
    let quiet = desk.update(&WEB).expect_code(0);
    assert_eq!(quiet.stdout, "");
}

/// A command for `program` that is told what `own` is.
fn with_environment_of(own: &Command, program: &OsStr) -> Command {
    let told = own.get_envs();
    let mut command = Command::new(program);
    command.envs(told.filter_map(|(name, value)| Some((name, value?))));
    command
}

/// A HAProxy in the foreground, as whoever watches over it starts it.
struct Watched(Child);

impl Watched {
    fn start(desk: &Desk, mode: &str) -> Self {
        let child = Command::new("haproxy")
            .current_dir(desk.path(""))
            .args([mode, "-f", "haproxy.cfg", "-p", "haproxy.pid"])
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .spawn()
            .unwrap();
        wait_for("HAProxy serves", LIMIT, || desk.served().map(|_| ()));
        Self(child)
    }
}

impl Drop for Watched {
    fn drop(&mut self) {
        if let Some(process) = Process::find(self.0.id()) {
            process.signal(Signal::TERM);
        }
        let _ = self.0.wait();
    }
}

#[test]
fn a_master_is_reloaded_as_a_master_and_what_is_watched_over_is_left_alone() {
    let (desk, web, one) = Desk::with_one();
    desk.update(&WEB).expect_code(0);
    // The file is there; the process is to be somebody else's.
    let daemon = Process::find(desk.pid().unwrap()).unwrap();
    daemon.signal(Signal::KILL);
    wait_until("the daemon exits", LIMIT, || Process::find(daemon.pid).is_none());
    fs::remove_file(desk.path("haproxy.pid")).unwrap();

    let foreground = Watched::start(&desk, "-db");
    let two = desk.cloud.add(&web, &[]);
    let before = desk.config();
    desk.refuses(&WEB, 3, &["in the foreground", "-W", "--servicename"]);
    assert_eq!(desk.config(), before, "nothing was written");
    drop(foreground);
    let _ = fs::remove_file(desk.path("haproxy.pid"));

    let master = Watched::start(&desk, "-W");
    let id = master.0.id();
    for added in [None, Some(desk.cloud.add(&web, &[]))] {
        let done = desk.update(&WEB).expect_code(0);
        assert!(done.stdout.contains("HAProxy reloaded"), "{done}");
        if let Some(added) = &added {
            desk.expect_served(&[&one, &two, added]);
        }
        assert_eq!(desk.pid(), Some(id), "the master process is unchanged");
        assert!(Process::find(id).is_some());
        desk.write_template(&["http-response set-header changed yes"]);
    }
    // A worker that cannot listen tries for some time, and the one before pauses meanwhile.
    let own = listen().local_addr().unwrap();
    let taken = listen();
    let [bind, another] =
        [own, taken.local_addr().unwrap()].map(|address| format!("bind {address}"));
    desk.write_template(&[&bind]);
    desk.update(&WEB).expect_code(0);
    desk.write_template(&[&bind, &another]);
    desk.refuses(&WEB, 1, &["the next update tries again"]);
    answered(TcpStream::connect(own).unwrap()).unwrap();
    drop(taken);
    let done = desk.update(&WEB).expect_code(0);
    assert!(done.stdout.contains("HAProxy reloaded"), "{done}");

    // Another file than the one that the master has would not be loaded.
    let own = desk.command(&WEB);
    let mut command = with_environment_of(&own, hafleet().as_os_str());
    let arguments: Vec<_> = own.get_args().map(ToOwned::to_owned).collect();
    let other = desk.path("other.cfg");
    let swap = |argument: OsString| match argument == desk.path("haproxy.cfg") {
        true => other.clone().into_os_string(),
        false => argument,
    };
    command.args(arguments.into_iter().map(swap));
    desk.run(command)
        .expect_refusal(3, &["haproxy.cfg", "other.cfg", "--output"]);
    assert!(!other.exists());
}

#[test]
#[ignore = "needs root"]
fn owner_group_and_mounts_stay() {
    let (desk, web, one) = Desk::with_one();
    desk.update(&WEB).expect_code(0);
    let config = desk.path("haproxy.cfg");
    chown(&config, Some(61_990), Some(61_991)).unwrap();
    let owner = || {
        let metadata = fs::metadata(&config).unwrap();
        (metadata.uid(), metadata.gid())
    };
    let two = desk.cloud.add(&web, &[]);
    desk.update(&WEB).expect_code(0);
    desk.expect_served(&[&one, &two]);
    assert_eq!(owner(), (61_990, 61_991));

    // As a container has it: another file cannot take the place of one that is mounted.
    let three = desk.cloud.add(&web, &[]);
    let inode = fs::metadata(&config).unwrap().ino();
    let own = desk.command(&WEB);
    let mut command = with_environment_of(&own, "unshare".as_ref());
    command
        .args([
            "--mount",
            "sh",
            "-c",
            "mount --bind \"$0\" \"$0\" && exec \"$@\"",
        ])
        .arg(&config)
        .arg(own.get_program())
        .args(own.get_args());
    desk.run(command).expect_code(0);
    desk.expect_served(&[&one, &two, &three]);
    assert_eq!(
        (owner(), fs::metadata(&config).unwrap().ino()),
        ((61_990, 61_991), inode)
    );
}

/// A machine on which systemd runs HAProxy, as Debian's package has it.
#[test]
#[ignore = "needs root"]
fn a_service_is_reloaded_by_its_manager() {
    let unit = Path::new("/lib/systemd/system/haproxy.service");
    if !unit.exists() {
        return;
    }
    let (scratch, namespace) = (Scratch::new(), Namespace::new("update"));
    let directory = scratch.directory("machine");
    let write = |name: &str, text: &str| {
        let path = directory.join("files").join(name);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, text).unwrap();
    };
    let template = |version: u32| {
        format!(
            "defaults\n    mode http\n    timeout connect 5s\n    timeout client 5s\n    timeout server 5s\n\
             frontend web\n    bind 127.0.0.1:8080\n    \
             http-request return status 200 content-type text/plain string \"version {version}\"\n"
        )
    };
    write("etc/haproxy/haproxy.cfg", &template(0));
    write("units/haproxy.service", &fs::read_to_string(unit).unwrap());
    // Nobody takes logs on this machine.
    write(
        "units/haproxy.service.d/log.conf",
        "[Service]\nBindReadOnlyPaths=\n",
    );
    let cloud = namespace.run(Cloud::start);
    namespace.run(|| cloud.add(&cloud.add_group("web"), &[]));
    let Some(systemd) = Systemd::boot(&namespace, &directory) else {
        return;
    };
    systemd.order(&["start", "haproxy.service"]);
    let update = |version: u32, more: &[&str]| {
        fs::write(systemd.file("/etc/haproxy/haproxy.j2"), template(version)).unwrap();
        let words = format!(
            "AWS_ENDPOINT_URL={} AWS_ACCESS_KEY_ID={KEY} AWS_SECRET_ACCESS_KEY=s AWS_REGION={REGION} AWS_EC2_METADATA_DISABLED=true \
             hafleet update --security-group web --template /etc/haproxy/haproxy.j2 --output /etc/haproxy/haproxy.cfg",
            cloud.endpoint()
        );
        let words: Vec<_> = words.split(' ').chain(more.iter().copied()).collect();
        let output = systemd.run("env", &words);
        let said = [output.stdout, output.stderr].concat();
        (
            output.status.code(),
            String::from_utf8_lossy(&said).into_owned(),
        )
    };
    let served = || namespace.run(|| answered(TcpStream::connect((Ipv4Addr::LOCALHOST, 8080))?));
    for (version, more) in [(1, &[][..]), (2, &["--servicename", "haproxy"])] {
        let (code, said) = update(version, more);
        assert_eq!(code, Some(0), "{said}");
        assert!(said.contains("HAProxy reloaded"), "{said}");
        // All that answer have the new text, and nobody was started beside them.
        for _ in 0..50 {
            assert_eq!(served().unwrap(), [version.to_string()]);
        }
    }
    assert_eq!(systemd.property("haproxy.service", "NRestarts"), "0");
    let (code, said) = update(3, &["--servicename", "nothing"]);
    assert_eq!(code, Some(3), "{said}");
    assert!(said.contains("knows no service nothing"), "{said}");
    assert_eq!(served().unwrap(), ["2"]);
}
