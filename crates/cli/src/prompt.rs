//! Interactive confirmation prompts.
//!
//! A command must request confirmation if its change affects HAProxy's clients or is irreversible. The exception is a
//! command that checks its own change, and reverts a bad change before clients are affected.

use std::io;

use clap::Args;

use crate::failure::{Exit, Failure};
use crate::print::{self, Printer};

/// The `--yes` option of commands that may prompt.
#[derive(Debug, Clone, Copy, Args)]
pub(crate) struct ConfirmArgs {
    /// Skip the confirmation prompt
    #[arg(long, short)]
    pub yes: bool,
}

impl ConfirmArgs {
    /// If there is a `warning` and `--yes` was not given, prints the warning and prompts for confirmation.
    ///
    /// Non-interactive callers only get the warning, so that existing scripts keep working.
    ///
    /// # Errors
    /// Fails if the user does not confirm.
    pub(crate) fn confirm(
        self,
        warning: impl Into<Option<String>>,
        printer: Printer,
    ) -> Result<(), Failure> {
        let Some(warning) = warning.into().filter(|_| !self.yes) else {
            return Ok(());
        };
        if !printer.can_prompt() {
            print::note(&format!(
                "warning: {warning}; continuing without a prompt (--yes omits this warning)"
            ));
            return Ok(());
        }
        print::note(&warning);
        confirm("Continue?")
    }
}

/// Prompts with `question` and fails unless the user answers yes.
pub(crate) fn confirm(question: &str) -> Result<(), Failure> {
    match is_confirmed(question) {
        true => Ok(()),
        false => Err(Failure::new(Exit::Refused, "nothing was changed")),
    }
}

/// Prompts with `question` and returns whether the user answered yes. The default is no.
pub(crate) fn is_confirmed(question: &str) -> bool {
    let answer = read_line(&format!("{question} [y/N] "));
    let answer = answer.unwrap_or_default().to_ascii_lowercase();
    ["y", "yes"].contains(&answer.as_str())
}

/// Prompts for one line of input. Returns `None` at the end of stdin.
pub(crate) fn read_line(question: &str) -> Option<String> {
    print::write_stderr(question);
    let mut answer = String::new();
    let length = io::stdin().read_line(&mut answer).ok()?;
    (length > 0).then(|| answer.trim().to_owned())
}
