//! Children that give up their rights before they read what somebody wrote.
//!
//! The text of a spec is read by two programs: HAProxy, which loads, reads and runs what a configuration names while it
//! checks it, and the template engine, which computes. Neither has the rights of the agent. The agent starts its own program
//! with the word [`WORD`] and an [`Order`] on standard input; that program's `main` begins with [`serve`], which takes one
//! layer after the other from the process and then has it become HAProxy, or expands the template:
//!
//! - `rights`: limits on memory and processor time, another user where the agent is root, no capability but the one to read
//!   root's keys, and none to be had;
//! - `files`: no files but those in [`Reach`], none to write, no TCP (Landlock);
//! - `calls`: no connection, no other process, no change of a file by any other way (seccomp).
//!
//! An HAProxy that is asked which way requests take also answers those who connect to it.
//!
//! A process that ends for it is that child alone.

mod calls;
mod child;
mod ending;
mod files;
mod rights;

use std::io::{self, BufWriter, Read as _};
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode, Stdio};
use std::sync::atomic::{AtomicBool, Ordering};

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::template::{self, Template, TemplateEngine, TemplateError};

pub use child::Layers;
pub(crate) use ending::{Ending, Limits};
pub(crate) use files::Reach;

/// The first word on the command line of a child.
const WORD: &str = "sandboxed";
/// The status of a child that could not take a layer from itself, or could not do what it was told.
const NOT_DONE: u8 = 125;
/// What a child says when its sockets are there, before it becomes an HAProxy that answers.
pub(crate) const LISTENS: &str = "hafleet listens";
/// What a check may use. HAProxy needs 72 MB for 10,000 servers, and about 6 s for one backend of 20,000.
pub(crate) const CHECK: Limits = Limits {
    memory: 1 << 30,
    time: 30,
};
/// What a template may use.
const TEMPLATE: Limits = Limits {
    memory: 1 << 30,
    time: 10,
};
/// The stack on which templates are expanded, in bytes: the engine calls itself for each part of an expression.
const STACK: usize = 256 << 20;
/// The longest answer of a child, in bytes: the longest output of a template, with its escapes.
const MAX_ANSWER: u64 = 6 * template::MAX_OUTPUT as u64 + 1024;
/// How much of a child's errors is read, in bytes.
const MAX_WORDS: u64 = 64 * 1024;

/// Whether this program's `main` begins with [`serve`].
static IS_SERVED: AtomicBool = AtomicBool::new(false);

/// Does what a child is there for, if this process was started as one, and returns the status that it ends with. Every program
/// that uses [`Sandbox::of_this_program`] calls it first of all, before there are other threads.
pub fn serve() -> Option<ExitCode> {
    if std::env::args_os().nth(1).is_some_and(|word| word == WORD) {
        return Some(child::run());
    }
    IS_SERVED.store(true, Ordering::Relaxed);
    None
}

/// What a child is to do.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum Order {
    /// To become `haproxy -c`.
    Check(Checking),
    /// To become an HAProxy that answers clients on UNIX sockets, and reaches nobody else.
    Answer(Answering),
    /// To write what a template amounts to.
    Expand(Template),
    /// To say which layers there are.
    Try,
}

/// A configuration that HAProxy is to read.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Checking {
    /// HAProxy's program.
    pub(crate) binary: PathBuf,
    /// The configuration.
    pub(crate) config: PathBuf,
    /// Whether servers whose names do not resolve are a fault.
    pub(crate) needs_names: bool,
    /// What it may read.
    pub(crate) reach: Reach,
    /// What it may use.
    pub(crate) limits: Limits,
    /// Whether nothing is read where system calls cannot be filtered.
    pub(crate) must_filter: bool,
}

impl Checking {
    /// What runs HAProxy.
    pub(crate) fn haproxy(&self) -> Command {
        let mut haproxy = Command::new(&self.binary);
        haproxy.arg("-c").arg("-f").arg(&self.config);
        if !self.needs_names {
            haproxy.arg("-dr");
        }
        haproxy
    }
}

/// A configuration by which HAProxy is to answer.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Answering {
    pub(crate) checking: Checking,
    /// Where it listens. None of them is there yet.
    pub(crate) sockets: Vec<PathBuf>,
}

impl Answering {
    /// What runs HAProxy.
    fn haproxy(&self) -> Command {
        let mut haproxy = Command::new(&self.checking.binary);
        haproxy
            .args(["-db", "-dr", "-f"])
            .arg(&self.checking.config);
        haproxy
    }
}

/// Which program has children that can do no more than they must.
#[derive(Debug, Clone)]
pub struct Sandbox(Program);

#[derive(Debug, Clone)]
enum Program {
    This,
    Other(PathBuf),
    Absent,
}

impl Sandbox {
    /// This program, whose `main` begins with [`serve`]. One that does not has nothing read.
    pub fn of_this_program() -> Self {
        Self(Program::This)
    }

    /// The hafleet at `program`, for programs that measure or test.
    pub fn of(program: impl Into<PathBuf>) -> Self {
        Self(Program::Other(program.into()))
    }

    /// None: HAProxy and templates have this process's rights. Only for text of the program's own, as tests have it.
    pub fn none() -> Self {
        Self(Program::Absent)
    }

    /// Whether there is none.
    pub(crate) fn is_absent(&self) -> bool {
        matches!(self.0, Program::Absent)
    }

    /// What starts a child, which has no environment.
    pub(crate) fn command(&self) -> io::Result<Command> {
        let program = match &self.0 {
            Program::Absent => return Err(io::Error::other("the sandbox is disabled")),
            Program::Other(program) => program,
            Program::This if !IS_SERVED.load(Ordering::Relaxed) => {
                return Err(io::Error::other(
                    "this binary cannot run as a sandbox: its main does not start with sandbox::serve",
                ));
            }
            // The path of the program may lead to a newer one by now, or to none.
            Program::This => Path::new("/proc/self/exe"),
        };
        let mut command = Command::new(program);
        command
            .arg(WORD)
            .env_clear()
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped());
        Ok(command)
    }

    /// Which layers a child can take from itself on this machine, as one that tried them says. It takes some milliseconds.
    ///
    /// # Errors
    /// When no child can be started, or it cannot even be limited: nothing is checked on this machine then.
    pub fn layers(&self) -> io::Result<Layers> {
        if self.is_absent() {
            return Ok(Layers::default());
        }
        let layers = self.ask(&Order::Try);
        layers.map_err(|unasked| io::Error::other(unasked.to_string()))
    }

    /// Has a child do something other than to become HAProxy, and waits for its answer, for which it has a deadline of its own.
    pub(crate) fn ask<T: DeserializeOwned>(&self, order: &Order) -> Result<T, Unasked> {
        let mut child = self.command()?.spawn()?;
        // The child reads all of it before it writes anything. Of one that has ended already, the status says why.
        if let Some(input) = child.stdin.take() {
            let _ = serde_json::to_writer(BufWriter::new(input), order);
        }
        let (mut answer, mut words) = (Vec::new(), Vec::new());
        if let Some(output) = child.stdout.take() {
            output.take(MAX_ANSWER).read_to_end(&mut answer)?;
        }
        if let Some(errors) = child.stderr.take() {
            errors.take(MAX_WORDS).read_to_end(&mut words)?;
        }
        let status = child.wait()?;
        if !status.success() {
            let words = String::from_utf8_lossy(&words);
            return Err(Unasked::Ended(Ending::of(status, &words, TEMPLATE)));
        }
        Ok(serde_json::from_slice(&answer).map_err(io::Error::from)?)
    }
}

impl TemplateEngine for Sandbox {
    /// As a child finds out, which takes some milliseconds more than the template itself.
    fn expand(&self, template: Template) -> Result<String, TemplateError> {
        if self.is_absent() {
            return template.expand_here();
        }
        let answer = self.ask(&Order::Expand(template));
        answer.unwrap_or_else(|unasked| Err(TemplateError::plain(unasked.to_string())))
    }
}

/// Why a child gave no answer.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Unasked {
    /// It could not be started, or does not speak as it should.
    #[error("failed to run the sandbox process: {0}")]
    NotStarted(#[from] io::Error),
    /// It ended before.
    #[error("{0}")]
    Ended(Ending),
}
