//! The `hafleet` binary. The code lives in a library crate to speed up builds: Cargo can start compiling a library
//! while it is still generating code for the `agent` crate.

use std::process::ExitCode;

fn main() -> ExitCode {
    hafleet_cli::main()
}
