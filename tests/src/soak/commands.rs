//! The commands that an operator runs during an episode.

use std::time::{Duration, Instant};

use rand::RngExt as _;
use rand::rngs::StdRng;

use super::entry::DNS_TTL;
use super::exceptions::{Exception, LIMIT_AFTER_OBSTACLE};
use super::lock;
use super::node_faults::Target;
use super::plan::{Feature, choose};
use super::record::{ClaimedSuccess, Scope, SpanKind};
use super::servers::RESTART_PATH;
use super::sources::TEAM;
use super::specs::{CLOSED_HOSTS, DEFAULT_CLOSED_HOSTS, Mistake, Variant, host_of};
use super::world::World;
use crate::client::{CliClient, CommandOutput};
use crate::deadline::{sleep, wait_until};
use crate::fault::{Fault as _, PowerLoss};

const EXIT_INVALID: i32 = 2;
const EXIT_UNREACHABLE: i32 = 4;
const WAIT: &str = "--wait 120s";
const WATCH: &str = "--wait 120s --rollback-on-failure";
const CALL_TIMEOUT: [&str; 2] = ["--timeout", "10s"];
/// How long an operator retries a command that must succeed. It exceeds the length of any fault.
const RETRY_TIMEOUT: Duration = Duration::from_secs(120);
/// How long an operator who trusts a watching command takes to notice that the service is still broken.
const TIME_TO_NOTICE: Duration = Duration::from_secs(40);
const REBOOT_TIME: Duration = Duration::from_secs(10);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Command {
    /// Applies a spec that only changes a response header.
    Apply,
    RenameBackend,
    /// Moves a route to a new backend with a new source.
    SwitchBackend,
    /// Applies a team's directory that renames its parts and its backend, and moves an access rule.
    ReorganizeTeam,
    RenameCertificate,
    RenewCertificate,
    /// Returns to an earlier spec that also works.
    Rollback,
    /// Restores a backup of such a spec.
    Restore,
    /// Restarts the servers of a backend with `backend roll`.
    Roll,
    /// Drains a node that clients use, and undrains it later.
    Drain,
    /// Like `Drain`, and reboots the node if hafleet reports that this is safe.
    Reboot,
    /// Applies a spec that breaks a service.
    BadApply {
        mistake: Mistake,
        is_watched: bool,
    },
    /// Breaks a service with `file put --feed`.
    BadFeed {
        is_watched: bool,
    },
}

impl Command {
    pub(super) fn random(rng: &mut StdRng) -> Self {
        let is_watched = rng.random_bool(0.75);
        let mistake = choose(rng, &[(1, Mistake::HealthCheck), (1, Mistake::RawRule)]);
        let choices = [
            (1, Self::Apply),
            (3, Self::RenameBackend),
            (2, Self::SwitchBackend),
            (1, Self::ReorganizeTeam),
            (2, Self::RenameCertificate),
            (1, Self::RenewCertificate),
            (3, Self::Rollback),
            (1, Self::Restore),
            (1, Self::Roll),
            (1, Self::Drain),
            (1, Self::Reboot),
            (
                2,
                Self::BadApply {
                    mistake,
                    is_watched,
                },
            ),
            (2, Self::BadFeed { is_watched }),
        ];
        choose(rng, &choices)
    }

    pub(super) fn needed_feature(self) -> Option<Feature> {
        match self {
            Self::ReorganizeTeam => Some(Feature::Teams),
            Self::RenameCertificate | Self::RenewCertificate => Some(Feature::Acme),
            _ => None,
        }
    }

    pub(super) fn may_order_certificate(self) -> bool {
        matches!(
            self,
            Self::RenameCertificate | Self::RenewCertificate | Self::Rollback | Self::Restore
        )
    }

    /// Returns whether the command asks hafleet to roll back if the change fails.
    pub(super) fn is_watched(self) -> bool {
        matches!(
            self,
            Self::BadApply {
                is_watched: true,
                ..
            } | Self::BadFeed { is_watched: true }
        )
    }

    /// Runs the command. One that must be undone stays in effect for `length`.
    pub(super) fn run(self, world: &World, length: Duration) {
        let mut variant = *world.specs.desired();
        let past = || world.past.as_ref().expect("setup should keep a past");
        match self {
            Self::Apply => apply(world, variant),
            Self::RenameBackend | Self::SwitchBackend => {
                variant.backend_generation += 1;
                variant.uses_twin_source ^= self == Self::SwitchBackend;
                apply(world, variant);
            }
            Self::RenameCertificate => {
                variant.reverses_names = !variant.reverses_names;
                apply(world, variant);
            }
            Self::ReorganizeTeam => {
                let directory = world.specs.write_team_directory(world.fleet().scratch(), 1);
                let member = world.fleet().member_of(TEAM);
                run_as(
                    world,
                    &member,
                    &format!("apply {directory} --prune --yes {WAIT}"),
                );
            }
            Self::RenewCertificate => {
                let [name, _] = variant.certificate_names();
                run(world, &format!("certificate renew {name}"));
            }
            Self::Rollback => {
                let line = format!("rollback {} --yes {WAIT}", past().revision);
                change_spec(world, past().variant, &line);
            }
            Self::Restore => {
                let backup = &past().backup;
                let line = format!("restore {backup} --without-secrets --take-over --yes");
                change_spec(world, past().variant, &line);
            }
            Self::Roll => {
                let backend = world.specs.focus_backend(variant);
                let options = "--settle 2s --drain-timeout 20s --up-timeout 15s";
                let restart =
                    format!("curl -s --noproxy * -m 3 http://{{address}}:{{port}}{RESTART_PATH}");
                run(
                    world,
                    &format!("backend roll {backend} {options} -- {restart}"),
                );
            }
            Self::Drain | Self::Reboot => drain(world, length, self == Self::Reboot),
            Self::BadApply {
                mistake,
                is_watched,
            } => {
                variant.mistake = Some(mistake);
                let file = write_file(world, "broken.yaml", &world.specs.render(variant, "broken"));
                let options = match (is_watched, world.plan.has(Feature::Rollouts)) {
                    // A rollout is rolled back without being asked.
                    (true, true) => WAIT,
                    (true, false) => WATCH,
                    (false, _) => "--now",
                };
                let command = || run(world, &format!("apply {file} {options}"));
                let repair = || world.runner.write().is_some();
                let wrong_check = (mistake == Mistake::HealthCheck)
                    .then(|| world.log.open(SpanKind::WrongHealthCheck));
                let is_masked = wrong_check.is_some() && world.plan.survives_wrong_health_check();
                let excuse = (!is_masked).then_some(Exception::HarmfulChange);
                break_service(world, length, is_watched, excuse, command, repair);
            }
            Self::BadFeed { is_watched } => {
                let put = |hosts: &str, options| put_feed(world, CLOSED_HOSTS, hosts, options);
                let options = if is_watched { WATCH } else { "" };
                let command = || put(&(host_of(world.focus().name) + "\n"), options);
                let repair = || put(DEFAULT_CLOSED_HOSTS, "").code == Some(0);
                let excuse = Some(Exception::HarmfulChange);
                break_service(world, length, is_watched, excuse, command, repair);
            }
        }
    }
}

/// Gives the fleet a history, by applying a spec that differs from the first in all that a variant can.
pub(super) fn leave_past(world: &World) {
    let _event = world.log.open(SpanKind::Event);
    *world.specs.desired() = Variant {
        backend_generation: 1,
        uses_twin_source: true,
        reverses_names: true,
        mistake: None,
    };
    world
        .runner
        .write_with_retry(&world.fleet().node_numbers(), &[]);
}

/// Applies a harmless spec, through a rollout if the fleet has them.
fn apply(world: &World, variant: Variant) {
    let marker = format!("at{}", world.log.now().as_millis());
    let file = write_file(
        world,
        "harmless.yaml",
        &world.specs.render(variant, &marker),
    );
    change_spec(world, variant, &format!("apply {file} {WAIT}"));
}

/// Runs a harmless command that makes `variant` the spec.
fn change_spec(world: &World, variant: Variant, line: &str) {
    let _turn = lock(&world.turn);
    *world.specs.desired() = variant;
    run(world, line);
}

pub(super) fn put_feed(world: &World, name: &str, content: &str, options: &str) -> CommandOutput {
    let file = write_file(world, name, content);
    run(world, &format!("file put {name} {file} --feed {options}"))
}

/// Runs a `command` that breaks the first service, and later retries `repair` until it succeeds.
fn break_service(
    world: &World,
    length: Duration,
    is_watched: bool,
    excuse: Option<Exception>,
    command: impl FnOnce() -> CommandOutput,
    repair: impl FnMut() -> bool,
) {
    let _turn = lock(&world.turn);
    let service = world.focus().name;
    let _fault = world.log.open(SpanKind::Fault);
    let excuse = excuse.map(|exception| {
        world
            .log
            .open(SpanKind::Excuse(exception, Scope::Service(service)))
    });
    let start = world.log.now();
    let output = command();
    if is_watched {
        // A command that was killed, or has lost contact with the fleet, leaves the rollback to the leader.
        if matches!(output.code, None | Some(EXIT_UNREACHABLE)) {
            sleep(LIMIT_AFTER_OBSTACLE);
        }
        // hafleet must have rolled the change back by now.
        drop(excuse);
        let end = world.log.now();
        if output.code == Some(0) {
            world.log.record().claimed_successes.push(ClaimedSuccess {
                service,
                start,
                end,
            });
        }
        sleep(if output.code == Some(0) {
            TIME_TO_NOTICE
        } else {
            length / 2 + Duration::from_secs(5)
        });
    } else {
        sleep(length);
    }
    wait_until("the operator can repair the service", RETRY_TIMEOUT, repair);
    world.log.note("the operator has repaired the service");
}

fn drain(world: &World, length: Duration, reboots: bool) {
    let start = Instant::now();
    let node = Target::Serving.resolve(world);
    let id = world.fleet().node(node).id();
    let moves_vip = world.plan.has(Feature::Vip);
    let _excuse = moves_vip.then(|| {
        world
            .log
            .open(SpanKind::Excuse(Exception::AddressMoves, Scope::Node(node)))
    });
    if world.plan.only_disk_hinders_drain()
        && run(world, &format!("node drain {id}")).code == Some(0)
    {
        let (_, limit, _) = Exception::AddressMoves.row();
        wait_until("clients leave the drained node", limit + DNS_TTL, || {
            !world.entry.nodes().contains(&node)
        });
    }
    let is_safe_to_stop = run(world, &format!("node drain {id} --wait 50s")).code == Some(0);
    if reboots && is_safe_to_stop {
        // No exception covers this, because hafleet has reported that no client uses the node.
        let _fault = world.log.open(SpanKind::Fault);
        world.log.note(format!("the operator reboots node {node}"));
        let mut reboot = PowerLoss::new(node);
        reboot.inject(&world.runner);
        sleep(REBOOT_TIME);
        reboot.recover(&world.runner);
    }
    sleep(length.saturating_sub(start.elapsed()));
    wait_until("the operator can undrain the node", RETRY_TIMEOUT, || {
        run(world, &format!("node undrain {id}")).code == Some(0)
    });
}

fn run(world: &World, line: &str) -> CommandOutput {
    run_as(world, &world.fleet().client(), line)
}

/// Runs `hafleet` with the words of `line`, and notes the command and its result.
fn run_as(world: &World, client: &CliClient<'_>, line: &str) -> CommandOutput {
    let scratch = format!("{}/", world.fleet().scratch().path().display());
    world
        .log
        .note(format!("hafleet {}", line.replace(&scratch, "")));
    // The client's own options must precede a `--`.
    let (own, trailing) = line.split_at(line.find(" -- ").unwrap_or(line.len()));
    let own: Vec<_> = own.split_whitespace().collect();
    let trailing: Vec<_> = trailing.split_whitespace().collect();
    let output = if line.ends_with(WATCH) && world.plan.has(Feature::CancelledJobs) {
        client.run_until_output(&[&own[..], &CALL_TIMEOUT].concat(), "stored by")
    } else {
        client.run_with(&own, |command| {
            command.args(CALL_TIMEOUT).args(trailing);
        })
    };
    let mut lines = output.stderr.lines().chain(output.stdout.lines());
    let error = lines.clone().find(|line| line.starts_with("hafleet: "));
    let summary = error.or_else(|| lines.next_back()).unwrap_or_default();
    let (name, code) = (own[0], output.code);
    world
        .log
        .note(format!("hafleet {name} exited with {code:?}: {summary}"));
    // Only a fault of the validating node can make a correct command or spec invalid.
    let has_node_fault = world.plan.node_faults().next().is_some();
    assert!(
        output.code != Some(EXIT_INVALID) || has_node_fault,
        "{line} is invalid\n{output}"
    );
    output
}

fn write_file(world: &World, name: &str, content: &str) -> String {
    world
        .fleet()
        .scratch()
        .file(name, content)
        .display()
        .to_string()
}
