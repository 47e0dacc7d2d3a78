//! Which HAProxy serves on this machine, what it has, and what stands in the way of taking it over. Nothing is changed here.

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

/// A directory that every package of HAProxy makes, and in which it may make sockets.
pub(super) const HOME: &str = "/var/lib/haproxy";

/// An HAProxy that can perhaps be taken over.
pub(super) struct Look {
    pub(super) serving: Serving,
    /// How people call it, such as `haproxy.service`.
    pub(super) name: String,
    /// What its files say together, and which they are.
    pub(super) file: SpecFile,
    pub(super) files: Vec<PathBuf>,
    /// What it gets, with the lines that were added behind others.
    pub(super) text: String,
    pub(super) added: Vec<(usize, Vec<String>)>,
    pub(super) version: String,
    pub(super) binary: Option<PathBuf>,
    /// How it is reloaded.
    pub(super) process: ProcessMode,
    /// Where hafleet keeps what HAProxy reads besides.
    pub(super) places: Places,
    /// What has to be done first, each with its remedy.
    pub(super) obstacles: Vec<String>,
    /// What people should know before they agree.
    pub(super) remarks: Vec<String>,
    /// The state of each server, as HAProxy says it; none where it cannot be asked.
    pub(super) servers: Option<States>,
    /// The servers out of service of which no runtime socket tells, but a statistics page.
    pub(super) only_shown: BTreeMap<String, AdminState>,
}

impl Look {
    /// Finds the HAProxy that `args` mean.
    ///
    /// # Errors
    /// When there is none, or more than one, or its files cannot be read.
    pub(super) async fn take(args: &AdoptArgs) -> Result<Self, Failure> {
        let mut obstacles = Vec::new();
        let mut remarks = Vec::new();
        let mut serving = choose(Serving::find(), args, &mut remarks)?;
        let process = way_to_reload(&serving, &mut obstacles);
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
        let Some(own) = file.load()?.spec.haproxy_cfg else {
            return Err(Failure::invalid(format_args!(
                "{} is not a haproxy.cfg",
                file.name
            )));
        };
        // A link stays one: hafleet writes what it leads to.
        if let Some(first) = files.first_mut().filter(|first| first.is_symlink()) {
            let there = fs::canonicalize(&first).map_err(anyhow::Error::from)?;
            remarks.push(format!(
                "{} is a symlink and will be preserved; hafleet writes to {}.",
                first.display(),
                there.display()
            ));
            *first = there;
        }
        let socket = serving.answering(&own).await;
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
        let usual = Binary::find(None).await.ok().map(|usual| usual.path);
        let (text, added) = suited(&own, installed.has_idle_close);
        look_at_files(&serving, &files, &process, &mut obstacles);
        look_at_text(&own, &file, &mut obstacles, &mut remarks);
        look_at_writers(&serving, &files, &mut obstacles, &mut remarks);
        look_at_home(&serving, &mut obstacles);
        let places = Places::of(&serving, &mut obstacles);
        let servers = match &socket {
            Some(socket) => States::told(socket).await,
            None => States::shown(&serving, &own).await,
        };
        if let Some(socket) = &socket {
            remarks.extend(changed_maps(socket).await);
        }
        remarks.extend(match &servers {
            Some(servers) => servers.out_of_service().into_iter().map(stays).collect(),
            None if may_have_changed(&serving, &own) => vec![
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
            places,
            binary: program.filter(|program| usual.as_ref() != Some(program)),
            serving,
            file,
            files,
            text,
            added,
            process,
            obstacles,
            remarks,
            only_shown: match (socket, &servers) {
                (None, Some(servers)) => servers.out_of_service(),
                _ => BTreeMap::new(),
            },
            servers,
        })
    }

    /// What it is and where it serves, in one line.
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

    /// Sees whether HAProxy takes its own configuration from hafleet: the whole file that it becomes, or one more obstacle.
    pub(super) async fn check(&mut self, config: &Config) -> Result<String, Failure> {
        // The link is made when somebody has agreed.
        let text = match &self.places.link {
            Some((link, from)) => {
                let name = |path: &Path| path.display().to_string();
                self.text.replace(&name(link), &name(from))
            }
            None => self.text.clone(),
        };
        match hafleet_agent::check_taking_over(config, &text).await {
            Ok(whole) => Ok(whole),
            Err(hafleet_agent::TakeOverError::Invalid(findings)) => {
                let told: Vec<_> = findings
                    .0
                    .iter()
                    .map(|finding| {
                        let message = self.own_line(&finding.message);
                        let own = hafleet_model::spec::Finding::new(finding.path.clone(), message);
                        self.file.told(&own)
                    })
                    .collect();
                let told = told.join("\n    ");
                // Of a master it is known where it was started.
                let remedy = match !self.serving.has_master && told.contains("failed to open") {
                    true => {
                        "\n    Relative paths cannot be resolved here; use absolute paths"
                    }
                    false => "",
                };
                self.obstacles.push(format!(
                    "HAProxy would not start with its current configuration: {told}{remedy}"
                ));
                Ok(String::new())
            }
            Err(error) => Err(Failure::new(Exit::Refused, error)),
        }
    }

    /// `message` with the number that its line has without those that were added.
    fn own_line(&self, message: &str) -> String {
        let parted = message
            .strip_prefix("line ")
            .and_then(|rest| rest.split_once(": "));
        let Some((Ok(line), words)) = parted.map(|(line, words)| (line.parse::<usize>(), words))
        else {
            return message.to_owned();
        };
        let mut before = 0;
        for (place, lines) in &self.added {
            if place + before < line {
                before += lines.len().min(line - place - before);
            }
        }
        format!("line {}: {words}", line - before)
    }
}

/// What becomes of a server that somebody has taken out of service.
fn stays((server, state): (String, AdminState)) -> String {
    match state {
        AdminState::Drain => format!("Server {server} is draining; this state is preserved."),
        _ => format!("Server {server} is in maintenance; this state is preserved."),
    }
}

/// Whether something in the file counts: an empty one, or comments alone, are nothing to take over.
fn has_lines(path: &Path) -> bool {
    let bytes = fs::read(path).unwrap_or_default();
    let mut lines = bytes.split(|byte| *byte == b'\n').map(<[u8]>::trim_ascii);
    lines.any(|line| !line.is_empty() && !line.starts_with(b"#"))
}

/// HAProxy as it runs, and as it would be started.
struct Programs {
    running: Version,
    installed: Binary,
    program: Option<PathBuf>,
}

async fn programs(serving: &Serving, socket: Option<&RuntimeSocket>) -> Result<Programs, Failure> {
    let refused = |error: &dyn std::fmt::Display| {
        Failure::new(Exit::Refused, format!("{}: {error}", name_of(serving)))
    };
    if serving.inside.is_some() {
        let installed = Binary::find(None).await.map_err(|_| {
            refused(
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
    let program = serving.program().map_err(|error| refused(&error))?;
    let running = Binary::find(Some(&program.running())).await;
    let running = running.map_err(|error| refused(&error))?.version;
    let program = Some(program.path).filter(|path| path.is_file());
    let installed = Binary::find(program.as_deref()).await;
    Ok(Programs {
        running,
        installed: installed.map_err(|error| refused(&error))?,
        program,
    })
}
