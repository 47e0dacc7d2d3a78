//! Whether this node can do what only a leader does: publish in DNS, ask EC2, write what is new to its disk, and tell a
//! valid certificate from one that has expired.
//!
//! A leader that cannot do its work hands over by reporting itself as unfit, but only to a node that can do better: a leader that
//! cannot publish is better than none. The exception is a binary that lacks a feature which the spec needs: it never leads.

pub mod features;
pub mod resources;
pub(crate) mod rule;

use std::collections::BTreeMap;
use std::fs::File;
use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use hafleet_cluster::{Cluster, Liveness, Role, View};
use hafleet_identity::Credentials;
use hafleet_model::report::MachineTrouble;
use hafleet_state::{Activation, Outcome, Pace, Reconcile};
use jiff::Timestamp;
use tokio::sync::watch;
use tokio::task::JoinHandle;

use features::FeatureCheck;
use resources::{RequiredResources, Resource, ResourceKind};
use rule::{Inability, Job, Rule};

/// What the jobs say and what the view shows is seen as it comes.
pub const PACE: Pace = Pace::every_ms(3_000).backoff_ms(1_000, 5_000);

/// The room that an agent needs on its disk: for a configuration to check, and for what the store grows by.
pub const ROOM_BYTES: usize = 64 * 1024;

/// How many files a leader can open at once beside those that are open: a check of a configuration takes some.
const FREE_DESCRIPTORS: usize = 16;

/// Where the leader's jobs say what they cannot do. Cheap to clone; all clones are one.
#[derive(Clone, Default)]
pub struct Fitness {
    pub(crate) inabilities: Arc<watch::Sender<BTreeMap<Job, Inability>>>,
}

impl Fitness {
    /// Replaces the resources of `kind` that this node cannot access, given by name.
    pub(crate) fn set_inaccessible(
        &self,
        kind: ResourceKind,
        resources: BTreeMap<String, Inability>,
    ) {
        let jobs = resources.into_iter();
        let jobs = jobs.map(|(name, inability)| (Job::Access(Resource { kind, name }), inability));
        self.replace(
            |job| job.resource().is_some_and(|resource| resource.kind == kind),
            jobs,
        );
    }

    fn set(&self, job: &Job, inability: Option<Inability>) {
        self.replace(
            |known| known == job,
            inability.map(|inability| (job.clone(), inability)),
        );
    }

    fn replace(
        &self,
        is_replaced: impl Fn(&Job) -> bool,
        new: impl IntoIterator<Item = (Job, Inability)>,
    ) {
        self.inabilities.send_if_modified(|known| {
            let before = known.clone();
            known.retain(|job, _| !is_replaced(job));
            known.extend(new);
            *known != before
        });
    }
}

/// Has this node say that it is unfit to lead, and take it back.
pub struct FitnessLoop {
    cluster: Cluster,
    view: watch::Receiver<Arc<View>>,
    inabilities: watch::Receiver<BTreeMap<Job, Inability>>,
    fitness: Fitness,
    machine: Machine,
    features: FeatureCheck,
    required: RequiredResources,
    rule: Rule,
    published: Option<String>,
}

impl FitnessLoop {
    /// Creates the loop, which acts on the reports to `fitness`.
    pub fn new(
        cluster: Cluster,
        fitness: &Fitness,
        machine: Machine,
        features: FeatureCheck,
        required: RequiredResources,
    ) -> Self {
        Self {
            view: cluster.view(),
            inabilities: fitness.inabilities.subscribe(),
            fitness: fitness.clone(),
            machine,
            features,
            required,
            cluster,
            rule: Rule::default(),
            published: None,
        }
    }
}

/// Whether this node leads, and whether another could.
fn standing(view: &View) -> rule::Standing {
    let others = view.members.iter().filter(|member| !member.is_self);
    let mut fit =
        others.filter(|member| member.liveness == Liveness::Live && member.report.unfit.is_none());
    rule::Standing {
        leads: matches!(view.leadership.role, Role::Leader(_)),
        is_another_fit: fit.next().is_some(),
    }
}

/// What this node has found wrong with its disk, without writing to it.
fn disk_trouble(view: &View) -> Option<String> {
    let troubles = &view.own()?.report.troubles;
    troubles.get(&MachineTrouble::Disk).cloned()
}

/// What a leader needs of its machine.
pub struct Machine {
    /// Where the agent's files are.
    pub data: PathBuf,
    /// This node's own.
    pub credentials: Arc<Credentials>,
    /// A look at the disk that has not come back.
    pub looking: Option<JoinHandle<Option<Inability>>>,
}

/// For how long a disk may keep a leader waiting.
const DISK_PATIENCE: Duration = Duration::from_secs(2);

impl Machine {
    /// Why a leader's files cannot be written or opened here. A disk that hangs is waited for elsewhere, and asked once.
    async fn inability(&mut self) -> Option<Inability> {
        let mut look = self.looking.take().unwrap_or_else(|| {
            let data = self.data.clone();
            #[expect(clippy::disallowed_methods, reason = "at most one check runs at a time")]
            tokio::task::spawn_blocking(move || no_room(&data).or_else(|| no_descriptors(&data)))
        });
        match tokio::time::timeout(DISK_PATIENCE, &mut look).await {
            Ok(found) => found.ok().flatten(),
            Err(_) => {
                self.looking = Some(look);
                Some(Inability::Hanging(format!(
                    "the disk that holds {} is not responding",
                    self.data.display()
                )))
            }
        }
    }

    /// Why others are refused by the time that it is here: by a clock that is wrong, for whoever's certificate is good.
    fn out_of_time(&self, now: Timestamp) -> Option<Inability> {
        let facts = self.credentials.facts();
        (now < facts.not_before || now > facts.not_after).then(|| {
            Inability::Refused(format!(
                "this node's certificate is not valid at the system time {now}: it is valid from {} to {}",
                facts.not_before, facts.not_after
            ))
        })
    }
}

/// Why there is no room for its files, found out by taking some. A write that fails says it too late: somebody's
/// write was refused then.
fn no_room(data: &Path) -> Option<Inability> {
    let taken = tempfile::tempfile_in(data).and_then(|mut file| {
        file.write_all(&[0; ROOM_BYTES])?;
        // A disk that hangs takes what is written, and nothing comes of it.
        file.sync_data()
    });
    let reason = taken.err()?;
    Some(Inability::Refused(format!(
        "cannot write to {}: {reason}; free disk space or repair the file system",
        data.display()
    )))
}

/// Why too few files can be opened, found out by opening some. With one or two that are left a leader would find room
/// on its disk, and refuse every spec since HAProxy cannot be asked.
fn no_descriptors(data: &Path) -> Option<Inability> {
    let opened = File::open(data).and_then(|one| {
        let more = (1..FREE_DESCRIPTORS).map(|_| one.try_clone());
        more.collect::<Result<Vec<_>, _>>()
    });
    let reason = opened.err()?;
    Some(Inability::Refused(format!(
        "fewer than {FREE_DESCRIPTORS} file descriptors are available: {reason}; raise LimitNOFILE= in the agent's unit"
    )))
}

impl Reconcile for FitnessLoop {
    const NAME: &'static str = "fitness";

    async fn changed(&mut self) {
        tokio::select! {
            Ok(()) = self.view.changed() => {}
            Ok(()) = self.inabilities.changed() => {}
            else => std::future::pending().await,
        }
    }

    async fn reconcile(&mut self, activation: Activation) -> Outcome {
        let standing = standing(&self.view.borrow_and_update());
        if activation == Activation::Timer || !standing.leads {
            let failed = match self.cluster.storage_trouble() {
                Some(trouble) => Some(Inability::Refused(trouble)),
                None if standing.leads => self.machine.inability().await,
                None => disk_trouble(&self.view.borrow()).map(Inability::Refused),
            };
            self.fitness.set(&Job::Storage, failed);
            let machine = standing.leads.then_some(&self.machine);
            let out_of_time = machine.and_then(|machine| machine.out_of_time(Timestamp::now()));
            self.fitness.set(&Job::Identity, out_of_time);
        }
        let mut inabilities = self.inabilities.borrow_and_update().clone();
        let view = Arc::clone(&self.view.borrow());
        inabilities.retain(|job, _| {
            job.resource()
                .is_none_or(|resource| resources::is_accessible_to_peer(&view, resource))
        });
        self.rule
            .release_unless(|resource| self.required.current().contains_key(resource));
        let now = tokio::time::Instant::now();
        let unfit = self.rule.decide(now, standing, &inabilities);
        let unfit = self.features.missing().or(unfit);
        if unfit != self.published {
            match &unfit {
                Some(reason) => tracing::warn!(reason, "this node is unfit to lead"),
                None => tracing::info!("this node is fit to lead again"),
            }
            self.published.clone_from(&unfit);
            self.cluster.report(|report| report.unfit = unfit);
        }
        match self.rule.due() {
            Some(until) if until > now => Outcome::Deferred {
                until,
                reason: "waiting for the grace period or the hold of a failed leader job to end",
            },
            _ => Outcome::Done,
        }
    }
}

#[cfg(test)]
mod tests;
