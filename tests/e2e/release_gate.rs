//! Tests `scripts/passed-suites`, which decides whether `make release` may start.

use std::fs;
use std::process::{Command, Output};

use hafleet_tests::host::repository_root;
use hafleet_tests::scratch::ScratchDir;

/// A Git repository with a copy of the script and one file of product code.
struct Checkout {
    scratch: ScratchDir,
}

impl Checkout {
    fn new() -> Self {
        let scratch = ScratchDir::new();
        for dir in ["crates/a/src", "crates/a/tests", "scripts", "tests"] {
            fs::create_dir_all(scratch.path().join(dir)).expect("a directory");
        }
        let script = "scripts/passed-suites";
        fs::copy(repository_root().join(script), scratch.path().join(script)).expect("a copy");
        let init = Command::new("git").arg("init").arg(scratch.path()).output();
        assert!(init.expect("git starts").status.success());

        let checkout = Self { scratch };
        checkout.write("Cargo.toml", "[workspace.package]\nversion = \"1.0.0\"\n");
        checkout.write("Cargo.lock", "");
        checkout.write("crates/a/src/lib.rs", "// first\n");
        checkout
    }

    fn write(&self, path: &str, content: &str) {
        fs::write(self.scratch.path().join(path), content).expect("a writable file");
    }

    /// Runs the script as it would run on `machine`, which has its own target directory.
    fn run(&self, machine: &str, arguments: &[&str]) -> Output {
        Command::new(self.scratch.path().join("scripts/passed-suites"))
            .env("CARGO_TARGET_DIR", self.scratch.path().join(machine))
            .args(arguments)
            .output()
            .expect("the script starts")
    }

    fn digest(&self) -> String {
        let output = self.run("any", &["digest"]);
        String::from_utf8_lossy(&output.stdout).trim().to_owned()
    }

    fn pass(&self, machine: &str, suite: &str) {
        let output = self.run(machine, &["record", suite, &self.digest()]);
        assert!(output.status.success(), "{output:?}");
    }

    /// Returns which of the suites `test` and `test-slow` block a release on `machine`.
    fn missing(&self, machine: &str) -> String {
        let output = self.run(machine, &["require", "test", "test-slow"]);
        let stderr = String::from_utf8_lossy(&output.stderr);
        let (_, missing) = stderr.trim().split_once("make ").unwrap_or_default();
        assert_eq!(output.status.success(), missing.is_empty(), "{output:?}");
        missing.to_owned()
    }
}

#[test]
#[ignore = "needs root"]
fn exported_passes_count_on_other_machines() {
    let checkout = Checkout::new();
    assert!(!checkout.run("first", &["export"]).status.success());

    checkout.pass("first", "test-slow");
    assert_eq!(checkout.missing("first"), "test");
    assert_eq!(checkout.missing("second"), "test test-slow");

    assert!(checkout.run("first", &["export"]).status.success());
    assert_eq!(checkout.missing("second"), "test");

    // The second export keeps the passes of the first.
    checkout.pass("second", "test");
    assert!(checkout.run("second", &["export"]).status.success());
    assert_eq!(checkout.missing("third"), "");
}

#[test]
#[ignore = "needs root"]
fn only_a_change_to_product_code_invalidates_a_pass() {
    let checkout = Checkout::new();
    let first_digest = checkout.digest();
    checkout.pass("first", "test");
    assert!(checkout.run("first", &["export"]).status.success());

    checkout.write("Cargo.toml", "[workspace.package]\nversion = \"1.1.0\"\n");
    checkout.write("crates/a/tests/it.rs", "// a new test\n");
    assert_eq!(checkout.missing("first"), "test-slow");

    // A suite that started before the change does not count either.
    checkout.write("crates/a/src/lib.rs", "// second\n");
    checkout.run("first", &["record", "test-slow", &first_digest]);
    assert_eq!(checkout.missing("first"), "test test-slow");
}
