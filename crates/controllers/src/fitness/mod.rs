//! Decides whether this node is fit to lead. A leader has three kinds of *jobs*:
//!
//! - Writing to its disk (`Job::Storage`).
//! - Authenticating callers, which needs a correct clock (`Job::Identity`).
//! - Accessing *resources*: discovery sources, DNS zones and Elastic IPs (`Job::Access`).
//!
//! If a job still fails after a grace period, the leader steps down. The node then stays unfit for a backoff period.
//! An impaired leader is better than none, so the leader does not step down if no other node can do better.
//!
//! Independently of these jobs, a node never leads if its binary lacks a feature that the spec needs. A node that
//! cannot parse the spec leads only if no node that can parse it is available.

pub mod features;
pub mod resources;
pub(crate) mod rule;

use std::collections::BTreeMap;
use std::io::Write as _;
use std::os::unix::net::UnixDatagram;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use hafleet_cluster::{Cluster, Liveness, Member, Role, View};
use hafleet_identity::Credentials;
use hafleet_model::DocumentKind;
use hafleet_model::report::NodeCondition;
use hafleet_state::{Activation, Outcome, Reconcile, Schedule};
use jiff::Timestamp;
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::Instant;

use features::FeatureCheck;
use resources::{RequiredResources, Resource, ResourceKind};
use rule::{FitnessRule, Job, JobFault};

/// The loop wakes when a leader task reports a fault or the view changes. The interval is that of the host checks.
pub const SCHEDULE: Schedule = Schedule::every_ms(3_000).backoff_ms(1_000, 5_000);

/// The free disk space that an agent needs to validate a configuration and to grow the store.
pub const MIN_FREE_DISK_BYTES: usize = 64 * 1024;

/// The number of spare file descriptors that an agent needs, for example to validate a configuration.
const SPARE_DESCRIPTORS: usize = 16;

/// The handle through which leader tasks report the jobs that they cannot do. Clones share the same state.
#[derive(Clone, Default)]
pub struct Fitness {
    pub(crate) faults: Arc<watch::Sender<BTreeMap<Job, JobFault>>>,
}

impl Fitness {
    /// Sets the inaccessible resources of `kind`, and forgets that kind's earlier faults. `resources` maps the name of
    /// each inaccessible resource to its fault.
    pub(crate) fn set_inaccessible(
        &self,
        kind: ResourceKind,
        resources: BTreeMap<String, JobFault>,
    ) {
        let jobs = resources.into_iter();
        let jobs = jobs.map(|(name, fault)| (Job::Access(Resource { kind, name }), fault));
        self.replace(
            |job| job.resource().is_some_and(|resource| resource.kind == kind),
            jobs,
        );
    }

    fn set(&self, job: &Job, fault: Option<JobFault>) {
        self.replace(
            |existing| existing == job,
            fault.map(|fault| (job.clone(), fault)),
        );
    }

    /// Removes the faults of the jobs that match `is_replaced`, and adds `new`. Wakes the loop if anything has changed.
    fn replace(
        &self,
        is_replaced: impl Fn(&Job) -> bool,
        new: impl IntoIterator<Item = (Job, JobFault)>,
    ) {
        self.faults.send_if_modified(|current| {
            let before = current.clone();
            current.retain(|job, _| !is_replaced(job));
            current.extend(new);
            *current != before
        });
    }
}

/// The control loop that sets and clears `NodeReport::unfit_reason`.
pub struct FitnessLoop {
    cluster: Cluster,
    view: watch::Receiver<Arc<View>>,
    /// The faults that the leader tasks and this loop report through `fitness`.
    faults: watch::Receiver<BTreeMap<Job, JobFault>>,
    fitness: Fitness,
    host: HostCheck,
    /// When the leader must next check its disk and clock.
    next_host_check: Instant,
    features: FeatureCheck,
    required_resources: RequiredResources,
    rule: FitnessRule,
    reported_unfit_reason: Option<String>,
}

impl FitnessLoop {
    pub fn new(
        cluster: Cluster,
        fitness: &Fitness,
        host: HostCheck,
        features: FeatureCheck,
        required: RequiredResources,
    ) -> Self {
        Self {
            view: cluster.view(),
            faults: fitness.faults.subscribe(),
            fitness: fitness.clone(),
            host,
            next_host_check: Instant::now(),
            features,
            required_resources: required,
            cluster,
            rule: FitnessRule::default(),
            reported_unfit_reason: None,
        }
    }

    /// Records or clears the faults of `Job::Storage` and `Job::Identity`.
    ///
    /// Only the leader actively tests its disk and clock. A follower has a fault only if its store or its node report
    /// already shows a disk error.
    async fn record_host_faults(&mut self, is_leader: bool) {
        let storage_fault = match self.cluster.storage_error() {
            Some(error) => Some(JobFault::Denied(error)),
            None if is_leader => self.host.check_storage().await,
            None => disk_condition(&self.view.borrow()).map(JobFault::Denied),
        };
        self.fitness.set(&Job::Storage, storage_fault);
        let clock_fault = match is_leader {
            true => self.host.check_clock(Timestamp::now()),
            false => None,
        };
        self.fitness.set(&Job::Identity, clock_fault);
    }
}

/// Returns the peers that are directly reachable and fit to lead.
fn fit_peers(view: &View) -> impl Iterator<Item = &Member> {
    let peers = view.live_peers();
    peers.filter(|peer| peer.liveness == Liveness::Live && peer.report.unfit_reason.is_none())
}

/// Returns why `member` cannot parse its spec.
pub(crate) fn spec_error(member: &Member) -> Option<&String> {
    member.report.conditions.get(&NodeCondition::SpecUnreadable)
}

fn leadership_state(view: &View) -> rule::LeadershipState {
    // A node that can parse the spec never yields to a peer that cannot. Otherwise each would yield to the other.
    let accepts_any_peer = view.local_member().and_then(spec_error).is_some();
    rule::LeadershipState {
        is_leader: matches!(view.leadership.role, Role::Leader(_)),
        is_another_fit: fit_peers(view).any(|peer| accepts_any_peer || spec_error(peer).is_none()),
    }
}

/// Returns a reason not to lead if this node cannot parse the spec, but an established, fit peer can. Without such a
/// peer, this node stays eligible, because only a leader can replace the spec.
fn unreadable_spec_reason(view: &View) -> Option<String> {
    let local = view.local_member()?;
    let error = spec_error(local)?;
    let revision = |member: &Member| {
        let revisions = &member.report.stored_revisions;
        revisions.get(&DocumentKind::Spec).copied()
    };
    // A peer with an older revision has not tried to parse this one yet.
    let can_parse = |peer: &Member| spec_error(peer).is_none() && revision(peer) >= revision(local);
    fit_peers(view)
        .any(|peer| !peer.report.is_new && can_parse(peer))
        .then(|| format!("it cannot parse the spec: {error}"))
}

/// Returns the disk write failure in this node's own report, if there is one. Does not access the disk.
fn disk_condition(view: &View) -> Option<String> {
    let conditions = &view.local_member()?.report.conditions;
    conditions.get(&NodeCondition::DiskWriteFailure).cloned()
}

/// Checks what a leader needs from its own machine: disk space, file descriptors and a correct clock.
pub struct HostCheck {
    pub data_dir: PathBuf,
    /// This node's certificate and key.
    pub credentials: Arc<Credentials>,
    /// A disk check that timed out and is still running.
    pub pending_check: Option<JoinHandle<Option<JobFault>>>,
}

/// How long a disk check may take before the disk counts as hung.
const DISK_TIMEOUT: Duration = Duration::from_secs(2);

impl HostCheck {
    /// Checks on a blocking thread that files can be written and opened. If the previous check is still running, waits
    /// for that check instead of starting another.
    async fn check_storage(&mut self) -> Option<JobFault> {
        let mut check = self.pending_check.take().unwrap_or_else(|| {
            let data_dir = self.data_dir.clone();
            #[expect(
                clippy::disallowed_methods,
                reason = "at most one check runs at a time"
            )]
            tokio::task::spawn_blocking(move || {
                check_disk_space(&data_dir).or_else(check_descriptors)
            })
        });
        match tokio::time::timeout(DISK_TIMEOUT, &mut check).await {
            // A check that panicked or was cancelled says nothing about the disk.
            Ok(result) => result.ok().flatten(),
            Err(_) => {
                self.pending_check = Some(check);
                Some(JobFault::Hung(format!(
                    "the disk that holds {} is not responding",
                    self.data_dir.display()
                )))
            }
        }
    }

    /// Checks the clock, by testing whether this node's own certificate is valid at `now`. A node with a wrong clock
    /// would reject the valid certificates of its callers.
    fn check_clock(&self, now: Timestamp) -> Option<JobFault> {
        let certificate = self.credentials.certificate_details();
        (now < certificate.not_before || now > certificate.not_after).then(|| {
            JobFault::Denied(format!(
                "this node's certificate is not valid at the system time {now}: it is valid from {} to {}",
                certificate.not_before, certificate.not_after
            ))
        })
    }
}

/// Checks for free disk space by writing a temporary file. This detects a full disk before a user's change fails.
fn check_disk_space(data_dir: &Path) -> Option<JobFault> {
    let result = tempfile::tempfile_in(data_dir).and_then(|mut file| {
        file.write_all(&[0; MIN_FREE_DISK_BYTES])?;
        // A hung disk still accepts buffered writes, so only a sync detects it.
        file.sync_data()
    });
    let reason = result.err()?;
    Some(JobFault::Denied(format!(
        "cannot write to {}: {reason}; free disk space or repair the file system",
        data_dir.display()
    )))
}

fn check_descriptors() -> Option<JobFault> {
    let shortage = descriptor_shortage()?;
    Some(JobFault::Denied(format!(
        "{shortage}; raise LimitNOFILE= in the agent's unit"
    )))
}

/// Returns a description if fewer than `SPARE_DESCRIPTORS` file descriptors can be opened. An agent with only one or
/// two spare descriptors could open a file, but could not start HAProxy to validate a spec. Does not use the disk.
pub fn descriptor_shortage() -> Option<String> {
    let opened = UnixDatagram::unbound().and_then(|socket| {
        let duplicates = (1..SPARE_DESCRIPTORS).map(|_| socket.try_clone());
        duplicates.collect::<Result<Vec<_>, _>>()
    });
    let reason = opened.err()?;
    Some(format!(
        "fewer than {SPARE_DESCRIPTORS} file descriptors are available: {reason}"
    ))
}

impl Reconcile for FitnessLoop {
    const NAME: &'static str = "fitness";

    async fn changed(&mut self) {
        tokio::select! {
            Ok(()) = self.view.changed() => {}
            Ok(()) = self.faults.changed() => {}
            else => std::future::pending().await,
        }
    }

    async fn reconcile(&mut self, _: Activation) -> Outcome {
        let leadership = leadership_state(&self.view.borrow_and_update());
        // The leader's disk check writes a file, so it runs once per interval. A follower's check costs nothing. The
        // loop's timer cannot schedule the check, because each change of the view restarts that timer.
        if !leadership.is_leader || Instant::now() >= self.next_host_check {
            self.next_host_check = Instant::now() + SCHEDULE.interval;
            self.record_host_faults(leadership.is_leader).await;
        }
        let mut faults = self.faults.borrow_and_update().clone();
        let view = Arc::clone(&self.view.borrow());
        // Keep a resource's fault only if some peer can access that resource. Otherwise, stepping down would not help.
        faults.retain(|job, _| {
            job.resource()
                .is_none_or(|resource| resources::is_accessible_to_peer(&view, resource))
        });
        // End the cooldown after a step-down early if the spec no longer uses the resource that failed.
        self.rule.end_cooldown_unless(|resource| {
            self.required_resources.current().contains_key(resource)
        });
        let now = Instant::now();
        let failed_job_reason = self.rule.decide(now, leadership, &faults);
        let unfit_reason = (self.features.unfit_reason())
            .or_else(|| unreadable_spec_reason(&view))
            .or(failed_job_reason);
        if unfit_reason != self.reported_unfit_reason {
            match &unfit_reason {
                Some(reason) => tracing::warn!(reason, "this node is unfit to lead"),
                None => tracing::info!("this node is fit to lead again"),
            }
            self.reported_unfit_reason.clone_from(&unfit_reason);
            self.cluster
                .update_report(|report| report.unfit_reason = unfit_reason);
        }
        match self.rule.next_deadline() {
            Some(until) if until > now => Outcome::Deferred {
                until,
                reason: "waiting for a fault's grace period, or the backoff after a step-down, to expire",
            },
            _ => Outcome::Done,
        }
    }
}

#[cfg(test)]
mod tests;
