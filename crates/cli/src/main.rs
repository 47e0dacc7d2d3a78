//! The `hafleet` binary. Its code is a library, so that Cargo can start compiling it before the agent's code generation has finished.

use std::process::ExitCode;

fn main() -> ExitCode {
    hafleet_cli::main()
}
