//! Inspects the running HAProxy and collects the problems that block its adoption. This module changes nothing.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use hafleet_agent::Config;
use hafleet_haproxy::runtime::AdminState;
use hafleet_haproxy::serving::Serving;
use hafleet_haproxy::{Binary, ProcessMode, RuntimeSocket, Version};

use super::args::AdoptArgs;
use super::obstacles::{
    begins_as_root, look_at_files, look_at_home, look_at_text, look_at_writers, way_to_reload,
};
use super::places::Places;
use super::states::{States, changed_maps, may_have_changed};
use super::text::suited;
use super::which::{choose, listed, name_of, on_ports};
use crate::failure::{Exit, Failure};
use crate::spec_file::SpecFile;

/// The directory for hafleet's runtime socket. Every HAProxy package creates it and allows HAProxy to create sockets
/// there.
pub(super) const HOME: &str = "/var/lib/haproxy";

/// The result of inspecting an HAProxy for adoption.
pub(super) struct Look {
    pub(super) serving: Serving,
    /// The display name, such as `haproxy.service`.
    pub(super) name: String,
    /// The joined content of `files`.
    pub(super) file: SpecFile,
    pub(super) files: Vec<PathBuf>,
    /// The configuration with the lines in `added` inserted.
    pub(super) text: String,
    /// The inserted lines, each group with the number of the original line that it follows.
    pub(super) added: Vec<(usize, Vec<String>)>,
    pub(super) version: String,
    /// The HAProxy binary, if it differs from the one that the agent would find by default.
    pub(super) binary: Option<PathBuf>,
    /// The method of reloading HAProxy.
    pub(super) process: ProcessMode,
    pub(super) places: Places,
    /// The problems that prevent adoption, each with its remedy.
    pub(super) obstacles: Vec<String>,
    /// Notes to show before the confirmation prompt.
    pub(super) remarks: Vec<String>,
    /// The state of each server, or `None` if HAProxy cannot be queried.
    pub(super) servers: Option<States>,
    /// The drained and maintenance servers, if they are known only from a stats page and not from a runtime socket.
    pub(super) only_shown: BTreeMap<String, AdminState>,
}

impl Look {
    /// Selects and inspects the HAProxy that `args` identify.
    ///
    /// # Errors
    /// Fails unless exactly one HAProxy matches and its files are readable.
    pub(super) async fn take(args: &AdoptArgs) -> Result<Self, Failure> {
        let mut blockers = Vec::new();
        let mut remarks = Vec::new();
        let mut serving = choose(Serving::find(), args, &mut remarks)?;
        let process = way_to_reload(&serving, &mut blockers);
        if begins_as_root(&serving, &process) {
            serving.user = 0;
        }
        let mut files: Vec<_> = serving
            .files
            .iter()
            .filter(|path| has_lines(path))
            .cloned()
            .collect();
        if files.is_empty() {
            return Err(Failure::new(
                Exit::Refused,
                format!("{} has no readable configuration file", name_of(&serving)),
            ));
        }
        let file = SpecFile::read(&files)?;
        let Some(original) = file.load()?.spec.haproxy_cfg else {
            return Err(Failure::invalid(format_args!(
                "{} is not a haproxy.cfg",
                file.name
            )));
        };
        // Preserve a symlink by writing to its target.
        if let Some(first) = files.first_mut().filter(|first| first.is_symlink()) {
            let link_target = fs::canonicalize(&first).map_err(anyhow::Error::from)?;
            remarks.push(format!(
                "{} is a symlink and will be preserved; hafleet writes to {}.",
                first.display(),
                link_target.display()
            ));
            *first = link_target;
        }
        let socket = serving.answering(&original).await;
        let Programs {
            running,
            installed,
            program,
        } = programs(&serving, socket.as_ref()).await?;
        if installed.version != running {
            remarks.push(match serving.inside {
                None => format!(
                    "HAProxy {} is installed, but {running} is running; a reload starts the installed version.",
                    installed.version
                ),
                Some(_) => format!(
                    "The host's HAProxy {} validates configurations for the container's {running}; \
                     features that only the newer version supports are rejected.",
                    installed.version
                ),
            });
        }
        let default_binary = Binary::find(None).await.ok().map(|default_binary| default_binary.path);
        let (text, added) = suited(&original, installed.has_idle_close);
        look_at_files(&serving, &files, &process, &mut blockers);
        look_at_text(&original, &file, &mut blockers, &mut remarks);
        look_at_writers(&serving, &files, &mut blockers, &mut remarks);
        look_at_home(&serving, &mut blockers);
        let files_dir = Places::of(&serving, &mut blockers);
        let servers = match &socket {
            Some(socket) => States::told(socket).await,
            None => States::shown(&serving, &original).await,
        };
        if let Some(socket) = &socket {
            remarks.extend(changed_maps(socket).await);
        }
        remarks.extend(match &servers {
            Some(servers) => servers.out_of_service().into_iter().map(stays).collect(),
            None if may_have_changed(&serving, &original) => vec![
                "Server states are unknown, because no runtime socket or stats page responds. \
                 Drained servers and servers in maintenance will receive traffic again unless they \
                 are configured as `disabled`."
                    .to_owned(),
            ],
            None => Vec::new(),
        });
        Ok(Self {
            name: name_of(&serving),
            version: running.to_string(),
            places: files_dir,
            binary: program.filter(|program| default_binary.as_ref() != Some(program)),
            serving,
            file,
            files,
            text,
            added,
            process,
            obstacles: blockers,
            remarks,
            only_shown: match (socket, &servers) {
                (None, Some(servers)) => servers.out_of_service(),
                _ => BTreeMap::new(),
            },
            servers,
        })
    }

    /// Formats a one-line summary of the process, its ports, version and files.
    pub(super) fn title(&self) -> String {
        let names: Vec<_> = self
            .files
            .iter()
            .map(|path| path.display().to_string())
            .collect();
        format!(
            "{} is running{}: HAProxy {} with {}",
            self.name,
            on_ports(&self.serving),
            self.version,
            listed(&names)
        )
    }

    /// Validates the configuration as hafleet would render it, and returns the rendered file. If HAProxy rejects it,
    /// adds a blocker and returns an empty string.
    pub(super) async fn check(&mut self, config: &Config) -> Result<String, Failure> {
        // The symlink is created only after confirmation, so use its target for now.
        let text = match &self.places.link {
            Some((link, link_target)) => {
                let name = |path: &Path| path.display().to_string();
                self.text.replace(&name(link), &name(link_target))
            }
            None => self.text.clone(),
        };
        match hafleet_agent::check_taking_over(config, &text).await {
            Ok(rendered) => Ok(rendered),
            Err(hafleet_agent::TakeOverError::Invalid(diagnostics)) => {
                let errors: Vec<_> = diagnostics
                    .0
                    .iter()
                    .map(|diagnostic| {
                        let message = self.own_line(&diagnostic.message);
                        let relocated = hafleet_model::spec::Finding::new(diagnostic.path.clone(), message);
                        self.file.told(&relocated)
                    })
                    .collect();
                let errors = errors.join("\n    ");
                // Relative paths work with a master process, whose working directory is known.
                let remedy = match !self.serving.has_master && errors.contains("failed to open") {
                    true => {
                        "\n    Relative paths cannot be resolved here; use absolute paths"
                    }
                    false => "",
                };
                self.obstacles.push(format!(
                    "HAProxy would not start with its current configuration: {errors}{remedy}"
                ));
                Ok(String::new())
            }
            Err(error) => Err(Failure::new(Exit::Refused, error)),
        }
    }

    /// Rewrites the line number in `message` to refer to the original file, without the inserted lines.
    fn own_line(&self, message: &str) -> String {
        let parts = message
            .strip_prefix("line ")
            .and_then(|rest| rest.split_once(": "));
        let Some((Ok(line), detail)) = parts.map(|(line, detail)| (line.parse::<usize>(), detail))
        else {
            return message.to_owned();
        };
        let mut inserted = 0;
        for (after_line, lines) in &self.added {
            if after_line + inserted < line {
                inserted += lines.len().min(line - after_line - inserted);
            }
        }
        format!("line {}: {detail}", line - inserted)
    }
}

/// Formats the note that a server keeps its drain or maintenance state.
fn stays((server, state): (String, AdminState)) -> String {
    match state {
        AdminState::Drain => format!("Server {server} is draining; this state is preserved."),
        _ => format!("Server {server} is in maintenance; this state is preserved."),
    }
}

/// Returns whether the file contains more than blank lines and comments.
fn has_lines(path: &Path) -> bool {
    let bytes = fs::read(path).unwrap_or_default();
    let mut lines = bytes.split(|byte| *byte == b'\n').map(<[u8]>::trim_ascii);
    lines.any(|line| !line.is_empty() && !line.starts_with(b"#"))
}

/// The running HAProxy version, and the binary that a reload would start.
struct Programs {
    running: Version,
    installed: Binary,
    program: Option<PathBuf>,
}

async fn programs(serving: &Serving, socket: Option<&RuntimeSocket>) -> Result<Programs, Failure> {
    let to_failure = |error: &dyn std::fmt::Display| {
        Failure::new(Exit::Refused, format!("{}: {error}", name_of(serving)))
    };
    if serving.inside.is_some() {
        let installed = Binary::find(None).await.map_err(|_| {
            to_failure(
                &"the host needs HAProxy to validate the container's configuration. Install the \
                     HAProxy package; its service can stay disabled",
            )
        })?;
        let info = match socket {
            Some(socket) => socket.info().await.ok(),
            None => None,
        };
        let running = info.and_then(|info| info.version.parse().ok());
        return Ok(Programs {
            running: running.unwrap_or(installed.version),
            installed,
            program: None,
        });
    }
    let program = serving.program().map_err(|error| to_failure(&error))?;
    let running = Binary::find(Some(&program.running())).await;
    let running = running.map_err(|error| to_failure(&error))?.version;
    let program = Some(program.path).filter(|path| path.is_file());
    let installed = Binary::find(program.as_deref()).await;
    Ok(Programs {
        running,
        installed: installed.map_err(|error| to_failure(&error))?,
        program,
    })
}
