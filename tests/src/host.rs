//! Locates the binaries under test, and checks that the host has the privileges and programs that tests need.

use std::env;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

/// Returns whether this process may create network namespaces. Prints the reason if not.
pub fn can_create_namespaces() -> bool {
    let is_root = rustix::process::geteuid().is_root();
    if !is_root {
        eprintln!("creating network namespaces requires root");
    }
    is_root
}

/// Checks that this host can run fleets in network namespaces.
///
/// # Panics
/// Panics if a program is missing or this process is not root.
pub fn assert_prerequisites() {
    assert!(can_create_namespaces(), "run this test as root");
    for program in ["ip", "nft", "haproxy"] {
        let status = Command::new(program)
            .arg("-V")
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .status();
        assert!(
            status.is_ok(),
            "{program} is not installed; `make test` installs what the tests need"
        );
    }
}

/// Returns the path of the binary under test: `HAFLEET_BIN`, or the `hafleet` built next to this test.
///
/// # Panics
/// Panics if the binary does not exist.
pub fn hafleet_binary() -> PathBuf {
    if let Some(path) = env::var_os("HAFLEET_BIN") {
        let path = PathBuf::from(path);
        assert!(
            path.is_file(),
            "HAFLEET_BIN is set to {}, which is not a file",
            path.display()
        );
        return path;
    }
    let test_binary = env::current_exe().expect("path of the test binary should be available");
    // A benchmark is in the same directory as `hafleet`, and a test executable is one level below, in `deps`.
    let candidates = test_binary
        .ancestors()
        .skip(1)
        .take(2)
        .map(|directory| directory.join("hafleet"));
    let binary = candidates.into_iter().find(|path| path.is_file());
    binary.unwrap_or_else(|| {
        panic!(
            "no hafleet binary next to {}; `make test` and `make bench` build it first",
            test_binary.display()
        )
    })
}

/// Returns the binary without the `ec2` feature, which `make demo` runs.
///
/// # Panics
/// Panics if it has not been built.
pub fn hafleet_without_ec2() -> PathBuf {
    let path = hafleet_binary().with_file_name("without-ec2/hafleet");
    let display_path = path.display();
    assert!(
        path.is_file(),
        "{display_path} is missing; run `make build-tests`"
    );
    path
}

/// Returns the binary of an earlier version, which `make upgrade-test FROM=REVISION` passes in `HAFLEET_PREVIOUS`.
/// Returns `None` if the variable is not set. Upgrade tests then upgrade from the current version to itself.
///
/// # Panics
/// Panics if the variable is set but the file does not exist.
pub fn previous_hafleet() -> Option<PathBuf> {
    let Some(path) = env::var_os("HAFLEET_PREVIOUS").map(PathBuf::from) else {
        eprintln!("HAFLEET_PREVIOUS is not set; upgrading from the current version to itself");
        return None;
    };
    let display_path = path.display();
    assert!(
        path.is_file(),
        "HAFLEET_PREVIOUS is set to {display_path}, which is not a file"
    );
    Some(path)
}

/// Returns whether the hafleet binary `program` has the subcommand `command`, such as `certificate renew`.
pub fn has_command(program: &Path, command: &str) -> bool {
    let mut help = Command::new(program);
    let output = help.args(command.split(' ')).arg("--help").output();
    output.expect("the binary should run").status.success()
}

pub fn repository_root() -> &'static Path {
    let tests = Path::new(env!("CARGO_MANIFEST_DIR"));
    tests
        .parent()
        .expect("tests directory should have a parent")
}

/// Returns the Python interpreter with grpcio and grpcio-tools, or `None` if it is missing and the test may be skipped.
///
/// # Panics
/// Panics if the interpreter is missing and `HAFLEET_ALLOW_SKIP` is not set.
pub fn python() -> Option<PathBuf> {
    let default_path = || repository_root().join(".tools/venv/bin/python");
    let python = env::var_os("HAFLEET_PYTHON").map_or_else(default_path, PathBuf::from);
    if python.is_file() {
        return Some(python);
    }
    let missing = format!("{} is missing; run `make test-tools`", python.display());
    assert!(env::var_os("HAFLEET_ALLOW_SKIP").is_some(), "{missing}");
    eprintln!("skipped: {missing}");
    None
}

/// Returns a second HAProxy binary for mixed-version tests. `threshold` is a version, as `[major, minor]`.
///
/// If the default HAProxy is older than `threshold`, the result is `threshold` or newer. Otherwise the result is older
/// than `threshold`. `make haproxy-versions` installs the binaries to choose from.
pub fn other_haproxy(threshold: [u32; 2]) -> Option<PathBuf> {
    let meets_threshold = |program: &Path| {
        let output = Command::new(program).arg("-v").output().ok()?;
        let output = String::from_utf8_lossy(&output.stdout).into_owned();
        // The output starts with, for example, "HAProxy version 3.4.4".
        let mut numbers = output.split(' ').nth(2)?.split('.').map(str::parse::<u32>);
        Some([numbers.next()?.ok()?, numbers.next()?.ok()?] >= threshold)
    };
    let default_meets_threshold = meets_threshold(Path::new("haproxy"));
    let entries = repository_root().join(".tools/haproxy").read_dir().ok();
    let programs = entries.into_iter().flatten().flatten();
    let programs = programs.map(|version| version.path().join("bin/haproxy"));
    let mut programs = programs.chain(["/usr/sbin/haproxy".into()]);
    let other = programs.find(|program| {
        meets_threshold(program).is_some_and(|meets| Some(meets) != default_meets_threshold)
    });
    if other.is_none() {
        eprintln!("skipped: no suitable HAProxy version is installed; run `make haproxy-versions`");
    }
    other
}

/// Returns the system's HAProxy and version 3.4, which need different configurations.
///
/// # Panics
/// Panics if version 3.4 is missing.
pub fn old_and_new_haproxy() -> [PathBuf; 2] {
    let new = repository_root().join(".tools/haproxy/3.4/bin/haproxy");
    assert!(
        new.is_file(),
        "{} is missing; run `make haproxy-versions VERSIONS=3.4`",
        new.display()
    );
    ["/usr/sbin/haproxy".into(), new]
}

/// Replaces the binary `haproxy` in `directory` with `source` in one step, as a package upgrade does. Returns its path.
///
/// # Panics
/// Panics if the directory is not writable.
pub fn install_haproxy(source: &Path, directory: &Path) -> PathBuf {
    let (temporary, binary) = (directory.join("haproxy.new"), directory.join("haproxy"));
    std::fs::create_dir_all(directory)
        .and_then(|()| std::os::unix::fs::symlink(source, &temporary))
        .and_then(|()| std::fs::rename(&temporary, &binary))
        .expect("the binary should be replaced");
    binary
}

/// Returns whether the kernel supports nftables queues. A non-root agent needs them to delay SYNs during a reload.
pub fn supports_nfqueue() -> bool {
    let rule = "add table inet t; add chain inet t c; add rule inet t c queue num 7 bypass";
    let output = Command::new("unshare").args(["-n", "nft", rule]).output();
    let is_supported = output.is_ok_and(|output| output.status.success());
    if !is_supported {
        eprintln!("skipped hold-syn: this kernel does not support nftables queues");
    }
    is_supported
}
