//! Inspects a running HAProxy before `hafleet adopt` takes it over, and finds problems that would block the adoption.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use hafleet_agent::Config;
use hafleet_haproxy::instances::HaproxyInstance;
use hafleet_haproxy::runtime::AdminState;
use hafleet_haproxy::{Binary, ProcessMode, RuntimeSocket, Version};

use super::args::AdoptArgs;
use super::defaults::add_reload_directives;
use super::files_dir::FilesDir;
use super::preflight::{
    check_directives, check_other_writers, check_socket_dir, check_unloaded_changes,
    detect_process_mode, missing_block_rule_note, starts_as_root,
};
use super::selection::{display_name, format_ports, join_with_and, select};
use super::server_states::{ServerStates, allows_runtime_changes, changed_map_warnings};
use crate::failure::{Exit, Failure};
use crate::spec_file::SpecFile;

/// The directory for hafleet's runtime socket. Every HAProxy package creates it and lets HAProxy create sockets there.
pub(super) const HAPROXY_HOME: &str = "/var/lib/haproxy";

const ROOT_UID: u32 = 0;

/// The facts about one running HAProxy that the adoption needs, and the results of the preflight checks.
pub(super) struct Inspection {
    pub(super) instance: HaproxyInstance,
    /// The display name, such as `haproxy.service`.
    pub(super) name: String,
    /// The content of all configuration `files`, joined into one text.
    pub(super) joined_config: SpecFile,
    /// The configuration files that contain directives, in load order. hafleet will manage the first one.
    pub(super) files: Vec<PathBuf>,
    /// The joined configuration with the lines in `added` inserted.
    pub(super) text: String,
    /// The lines that hafleet inserts for hitless reloads. An entry `(n, lines)` puts `lines` after original line `n`.
    pub(super) added: Vec<(usize, Vec<String>)>,
    /// The version of the running HAProxy.
    pub(super) version: String,
    /// The HAProxy binary, if it differs from the one that the agent would find by default.
    pub(super) binary: Option<PathBuf>,
    pub(super) process_mode: ProcessMode,
    /// The directory in which the agent will write files for HAProxy.
    pub(super) files_dir: FilesDir,
    /// The problems that prevent adoption, each with its remedy.
    pub(super) blockers: Vec<String>,
    /// Notes to show before the confirmation prompt.
    pub(super) remarks: Vec<String>,
    /// The state of each server, or `None` if HAProxy cannot be queried.
    pub(super) servers: Option<ServerStates>,
    /// The servers in drain or maintenance, if `servers` came from the stats page. Empty if it came from a socket.
    pub(super) stats_page_states: BTreeMap<String, AdminState>,
}

impl Inspection {
    /// Selects and inspects the HAProxy that `args` identify.
    ///
    /// # Errors
    /// Fails unless exactly one HAProxy matches and its files are readable.
    pub(super) async fn run(args: &AdoptArgs) -> Result<Self, Failure> {
        let mut blockers = Vec::new();
        let mut remarks = Vec::new();
        let mut instance = select(HaproxyInstance::find(), args, &mut remarks)?;
        let process_mode = detect_process_mode(&instance, &mut blockers);
        // A reload may start HAProxy as root even if it now runs unprivileged. The checks below must then assume root.
        if starts_as_root(&instance, &process_mode) {
            instance.user = ROOT_UID;
        }

        let mut files: Vec<_> = instance
            .files
            .iter()
            .filter(|path| has_directives(path))
            .cloned()
            .collect();
        if files.is_empty() {
            return Err(Failure::new(
                Exit::Refused,
                format!(
                    "{} has no readable configuration file",
                    display_name(&instance)
                ),
            ));
        }
        let joined_config = SpecFile::read(&files)?;
        let Some(original) = joined_config.load()?.spec.haproxy_cfg else {
            return Err(Failure::invalid(format_args!(
                "{} is not a haproxy.cfg",
                joined_config.name
            )));
        };
        // If the first file is a symlink, manage its target instead, so that the symlink is preserved.
        if let Some(first) = files.first_mut().filter(|first| first.is_symlink()) {
            let link_target = fs::canonicalize(&first).map_err(anyhow::Error::from)?;
            remarks.push(format!(
                "{} is a symlink and will be preserved; hafleet writes to {}.",
                first.display(),
                link_target.display()
            ));
            *first = link_target;
        }

        let socket = instance.responsive_socket(&original).await;
        // A reload starts the installed binary, which may differ from the running one.
        let Binaries {
            running,
            installed,
            executable_path,
        } = find_binaries(&instance, socket.as_ref()).await?;
        if installed.version != running {
            remarks.push(match instance.container {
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
        let default_binary = Binary::find(None)
            .await
            .ok()
            .map(|default_binary| default_binary.path);
        let (text, added) = add_reload_directives(&original, installed.has_idle_close);

        check_unloaded_changes(&instance, &files, &process_mode, &mut blockers);
        check_directives(&original, &joined_config, &mut blockers, &mut remarks);
        remarks.extend(missing_block_rule_note(&original));
        check_other_writers(&instance, &files, &mut blockers, &mut remarks);
        check_socket_dir(&instance, &mut blockers);
        let files_dir = FilesDir::choose(&instance, &mut blockers);

        // Server states and maps may have been changed at runtime. Tell the user which changes survive the adoption.
        let servers = match &socket {
            Some(socket) => ServerStates::from_socket(socket).await,
            None => ServerStates::from_stats_page(&instance, &original).await,
        };
        if let Some(socket) = &socket {
            remarks.extend(changed_map_warnings(socket).await);
        }
        remarks.extend(server_state_notes(servers.as_ref(), &instance, &original));

        Ok(Self {
            name: display_name(&instance),
            version: running.to_string(),
            files_dir,
            binary: executable_path.filter(|path| default_binary.as_ref() != Some(path)),
            instance,
            joined_config,
            files,
            text,
            added,
            process_mode,
            blockers,
            remarks,
            stats_page_states: match (socket, &servers) {
                (None, Some(servers)) => servers.out_of_service(),
                _ => BTreeMap::new(),
            },
            servers,
        })
    }

    pub(super) fn title(&self) -> String {
        let names: Vec<_> = self
            .files
            .iter()
            .map(|path| path.display().to_string())
            .collect();
        format!(
            "{} is running{}: HAProxy {} with {}",
            self.name,
            format_ports(&self.instance),
            self.version,
            join_with_and(&names)
        )
    }

    /// Validates the configuration as hafleet would render it, and returns the rendered file. If HAProxy rejects the
    /// file, adds the errors to `blockers` and returns an empty string.
    pub(super) async fn validate(&mut self, config: &Config) -> Result<String, Failure> {
        // For a container, the adoption will create a symlink so that the container's paths resolve on the host.
        // The symlink does not exist yet, so replace its path in the configuration with the path of its target.
        let text = match &self.files_dir.link {
            Some((link, link_target)) => {
                let name = |path: &Path| path.display().to_string();
                self.text.replace(&name(link), &name(link_target))
            }
            None => self.text.clone(),
        };
        match hafleet_agent::check_adoption(config, &text).await {
            Ok(rendered) => Ok(rendered),
            Err(hafleet_agent::AdoptError::Invalid(diagnostics)) => {
                let errors: Vec<_> = diagnostics
                    .0
                    .iter()
                    .map(|diagnostic| {
                        let message = self.with_original_line(&diagnostic.message);
                        let relocated =
                            hafleet_model::spec::Diagnostic::new(diagnostic.path.clone(), message);
                        self.joined_config.format_diagnostic(&relocated)
                    })
                    .collect();
                let errors = errors.join("\n    ");
                // Without a master process, HAProxy's working directory is unknown, so relative paths may not resolve.
                let may_be_relative_path =
                    !self.instance.has_master && errors.contains("failed to open");
                let remedy = match may_be_relative_path {
                    true => "\n    Relative paths cannot be resolved here; use absolute paths",
                    false => "",
                };
                self.blockers.push(format!(
                    "HAProxy would not start with its current configuration: {errors}{remedy}"
                ));
                Ok(String::new())
            }
            Err(error) => Err(Failure::new(Exit::Refused, error)),
        }
    }

    /// Rewrites the line number in `message` to refer to the original file, without the inserted lines.
    fn with_original_line(&self, message: &str) -> String {
        let parts = message
            .strip_prefix("line ")
            .and_then(|rest| rest.split_once(": "));
        let Some((number, detail)) = parts else {
            return message.to_owned();
        };
        let Ok(line) = number.parse::<usize>() else {
            return message.to_owned();
        };
        format!("line {}: {detail}", self.original_line_number(line))
    }

    /// Maps a line number in `self.text` to the original file. An inserted line maps to the original line before it.
    fn original_line_number(&self, mut line: usize) -> usize {
        // Subtract each group of inserted lines, starting at the top of the file.
        for (after_line, inserted) in &self.added {
            if line > *after_line + inserted.len() {
                line -= inserted.len();
            } else if line > *after_line {
                line = *after_line;
            }
        }
        line
    }
}

fn server_state_notes(
    servers: Option<&ServerStates>,
    instance: &HaproxyInstance,
    config_text: &str,
) -> Vec<String> {
    match servers {
        Some(servers) => servers
            .out_of_service()
            .into_iter()
            .map(preserved_state_note)
            .collect(),
        None if allows_runtime_changes(instance, config_text) => vec![
            "Server states are unknown, because no runtime socket or stats page responds. \
             Drained servers and servers in maintenance will receive traffic again unless they \
             are configured as `disabled`."
                .to_owned(),
        ],
        None => Vec::new(),
    }
}

fn preserved_state_note((server, state): (String, AdminState)) -> String {
    match state {
        AdminState::Drain => format!("Server {server} is draining; this state is preserved."),
        _ => format!("Server {server} is in maintenance; this state is preserved."),
    }
}

/// Returns whether the file contains more than blank lines and comments.
fn has_directives(path: &Path) -> bool {
    let bytes = fs::read(path).unwrap_or_default();
    let mut lines = bytes.split(|byte| *byte == b'\n').map(<[u8]>::trim_ascii);
    lines.any(|line| !line.is_empty() && !line.starts_with(b"#"))
}

/// The running HAProxy version, and the binary that a reload would start.
struct Binaries {
    running: Version,
    installed: Binary,
    /// The path of the running executable. `None` in a container, or if the file no longer exists.
    executable_path: Option<PathBuf>,
}

async fn find_binaries(
    instance: &HaproxyInstance,
    socket: Option<&RuntimeSocket>,
) -> Result<Binaries, Failure> {
    let to_failure = |error: &dyn std::fmt::Display| {
        Failure::new(
            Exit::Refused,
            format!("{}: {error}", display_name(instance)),
        )
    };
    if instance.container.is_some() {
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
        return Ok(Binaries {
            running: running.unwrap_or(installed.version),
            installed,
            executable_path: None,
        });
    }
    let executable = instance.executable().map_err(|error| to_failure(&error))?;
    // An upgrade may have replaced the file on disk, so inspect the running executable through its file descriptor.
    let running = Binary::find(Some(&executable.fd_path())).await;
    let running = running.map_err(|error| to_failure(&error))?.version;
    let executable_path = Some(executable.path).filter(|path| path.is_file());
    let installed = Binary::find(executable_path.as_deref()).await;
    Ok(Binaries {
        running,
        installed: installed.map_err(|error| to_failure(&error))?,
        executable_path,
    })
}
