//! What tests need of the machine: root for namespaces, the `hafleet` program, and a Python.

use std::env;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

/// Whether this process may make network namespaces; says why when it may not.
pub fn can_make_namespaces() -> bool {
    let is_root = rustix::process::geteuid().is_root();
    if !is_root {
        eprintln!("creating network namespaces requires root");
    }
    is_root
}

/// Sees that the programs are there that fleets in network namespaces need.
///
/// # Panics
/// When one is not, or this process may not use them.
pub fn expect_programs() {
    assert!(can_make_namespaces(), "run this test as root");
    for program in ["ip", "nft", "haproxy"] {
        let found = Command::new(program)
            .arg("-V")
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .status();
        assert!(
            found.is_ok(),
            "{program} is not installed; `make test` installs what the tests need"
        );
    }
}

/// The `hafleet` program under test: `HAFLEET_BIN`, or the one built beside this test.
///
/// # Panics
/// When it is not there.
pub fn hafleet() -> PathBuf {
    if let Some(path) = env::var_os("HAFLEET_BIN") {
        let path = PathBuf::from(path);
        assert!(
            path.is_file(),
            "HAFLEET_BIN is set to {}, which is not a file",
            path.display()
        );
        return path;
    }
    let own = env::current_exe().expect("path of the test binary should be available");
    let beside = own
        .ancestors()
        .skip(1)
        .take(2)
        .map(|folder| folder.join("hafleet"));
    let found = beside.into_iter().find(|path| path.is_file());
    found.unwrap_or_else(|| {
        panic!(
            "no hafleet binary next to {}; `make test` and `make bench` build it first",
            own.display()
        )
    })
}

/// Returns the binary without the `ec2` feature, which `make demo` runs.
///
/// # Panics
/// Panics if it has not been built.
pub fn hafleet_without_ec2() -> PathBuf {
    let path = hafleet().with_file_name("without-ec2/hafleet");
    let place = path.display();
    assert!(path.is_file(), "{place} is missing; run `make build-tests`");
    path
}

/// The `hafleet` program of an earlier version: `HAFLEET_PREVIOUS`, which `make upgrade-test FROM=REVISION` builds. None
/// where there is none, and then this version has to do for its own predecessor.
///
/// # Panics
/// When it is not where it was said to be.
pub fn previous_hafleet() -> Option<PathBuf> {
    let Some(path) = env::var_os("HAFLEET_PREVIOUS").map(PathBuf::from) else {
        eprintln!("HAFLEET_PREVIOUS is not set; upgrading from the current version to itself");
        return None;
    };
    let place = path.display();
    assert!(
        path.is_file(),
        "HAFLEET_PREVIOUS is set to {place}, which is not a file"
    );
    Some(path)
}

/// The root of the repository.
pub fn repository() -> &'static Path {
    let tests = Path::new(env!("CARGO_MANIFEST_DIR"));
    tests
        .parent()
        .expect("tests directory should have a parent")
}

/// The interpreter with grpcio and its tools; none when it is missing and that was allowed.
///
/// # Panics
/// When it is missing and `HAFLEET_ALLOW_SKIP` is not set.
pub fn python() -> Option<PathBuf> {
    let own = || repository().join(".tools/venv/bin/python");
    let python = env::var_os("HAFLEET_PYTHON").map_or_else(own, PathBuf::from);
    if python.is_file() {
        return Some(python);
    }
    let missing = format!(
        "{} is missing; run `make test-tools`",
        python.display()
    );
    assert!(env::var_os("HAFLEET_ALLOW_SKIP").is_some(), "{missing}");
    eprintln!("skipped: {missing}");
    None
}

/// An HAProxy that has what came with the version `since` if the machine's own has not, or the other way round. `make haproxy-versions`
/// puts them there; none where there is none.
pub fn other_haproxy(since: [u32; 2]) -> Option<PathBuf> {
    let has_it = |program: &Path| {
        let told = Command::new(program).arg("-v").output().ok()?;
        let told = String::from_utf8_lossy(&told.stdout).into_owned();
        let mut numbers = told.split(' ').nth(2)?.split('.').map(str::parse::<u32>);
        Some([numbers.next()?.ok()?, numbers.next()?.ok()?] >= since)
    };
    let own = has_it(Path::new("haproxy"));
    let folder = repository().join(".tools/haproxy").read_dir().ok();
    let programs = folder.into_iter().flatten().flatten();
    let programs = programs.map(|version| version.path().join("bin/haproxy"));
    let mut programs = programs.chain(["/usr/sbin/haproxy".into()]);
    let other = programs.find(|program| has_it(program).is_some_and(|found| Some(found) != own));
    if other.is_none() {
        eprintln!("skipped: no suitable HAProxy version is installed; run `make haproxy-versions`");
    }
    other
}

/// Whether nftables can hold packets here, which is the only way for an agent that is not root. Some kernels are built without.
pub fn can_queue() -> bool {
    let rule = "add table inet t; add chain inet t c; add rule inet t c queue num 7 bypass";
    let tried = Command::new("unshare").args(["-n", "nft", rule]).output();
    let can = tried.is_ok_and(|tried| tried.status.success());
    if !can {
        eprintln!("skipped hold-syn: this kernel does not support nftables queues");
    }
    can
}
