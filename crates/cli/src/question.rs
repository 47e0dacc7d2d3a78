//! Questions to whoever sits at the terminal.
//!
//! There is one rule for all commands: what clients notice, or what nothing brings back, is asked first. What a command undoes
//! before clients notice is not.

use std::io::{self, IsTerminal as _};

use clap::Args;

use crate::failure::{Exit, Failure};
use crate::print::{self, Printer};

/// The option of every command that may have to ask first.
#[derive(Debug, Clone, Copy, Args)]
pub(crate) struct Consent {
    /// Skip the confirmation prompt
    #[arg(long, short)]
    pub yes: bool,
}

impl Consent {
    /// Goes on if there is no `harm`, a sentence, or if whoever sits at the terminal agrees to it. Scripts go on as they always have;
    /// they are told which option says that it is meant.
    ///
    /// # Errors
    /// When the answer is no clear yes.
    pub(crate) fn ask(
        self,
        harm: impl Into<Option<String>>,
        printer: Printer,
    ) -> Result<(), Failure> {
        let Some(harm) = harm.into().filter(|_| !self.yes) else {
            return Ok(());
        };
        if !printer.can_ask() {
            print::note(&format!("warning: {harm}; pass --yes to acknowledge this"));
            return Ok(());
        }
        print::note(&harm);
        confirm("Continue?")
    }
}

/// Goes on at a clear yes.
///
/// # Errors
/// At everything else.
pub(crate) fn confirm(question: &str) -> Result<(), Failure> {
    match is_confirmed(question) {
        true => Ok(()),
        false => Err(Failure::new(Exit::Refused, "nothing was changed")),
    }
}

/// Whether somebody can be asked.
pub(crate) fn can_ask() -> bool {
    io::stdin().is_terminal() && print::is_watched()
}

/// Asks for a yes. Whatever is no clear yes is a no.
pub(crate) fn is_confirmed(question: &str) -> bool {
    let answer = line(&format!("{question} [y/N] "));
    let answer = answer.unwrap_or_default().to_ascii_lowercase();
    ["y", "yes"].contains(&answer.as_str())
}

/// Asks for a line; none where standard input has ended.
pub(crate) fn line(question: &str) -> Option<String> {
    // Who cannot see the question can answer it all the same.
    print::ask(question);
    let mut answer = String::new();
    let length = io::stdin().read_line(&mut answer).ok()?;
    (length > 0).then(|| answer.trim().to_owned())
}
