//! `PlanSpec`: what a spec would change on each node.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::time::Duration;

use futures_util::future::join_all;
use hafleet_api::call::{Answer, caller};
use hafleet_api::{access, v1};
use hafleet_dataplane::{RenderedSpec, SpecOrigin};
use hafleet_kit::occupy;
use hafleet_model::report::Change;
use hafleet_model::secrets::CertificateName;
use hafleet_model::spec::{AcmeDirectory, Challenge, Standing};
use hafleet_state::Peer;
use tonic::{Request, Response};

use crate::apply::Changes;
use crate::validate::undo::check_undo;

/// How long a name may take to be found, for a plan.
const LOOK_UP: Duration = Duration::from_secs(2);

/// Handles `PlanSpec`.
pub async fn plan(
    changes: &Changes,
    request: Request<v1::PlanSpecRequest>,
) -> Answer<v1::PlanSpecResponse> {
    let caller = caller(&request)?;
    let turn = changes.permits.for_check(caller).await?;
    let standing = access::standing(caller);
    let (origin, author) = (
        SpecOrigin::Proposed(standing),
        caller.identity.principal.to_string(),
    );
    let v1::PlanSpecRequest {
        spec,
        this_node_only,
        files,
    } = request.into_inner();
    let whole = changes
        .validator
        .files
        .proposal(&spec, files, turn.as_ref())
        .await?;
    let spec = whole.text.as_str();
    let mut candidate = changes.local.renderer.read(spec, origin)?;
    // Who asks for one node's plan asks others too, and one of them has the tests run.
    candidate.is_tested = !this_node_only;
    if !this_node_only {
        candidate.check_features(changes.validator.features)?;
    }
    let mut warnings = changes
        .validator
        .ask_haproxy(&candidate, spec)
        .await?
        .warnings;
    warnings.extend(changes.validator.caveats(&candidate.spec, &BTreeSet::new()));
    if !this_node_only {
        warnings.extend(check_undo(&changes.fleet, spec, &author, None, turn.as_ref()).await?);
    }
    let base = changes.fleet.specs.document();
    let base_revision = base.as_ref().map(|base| base.revision().to_string());
    let name = base_revision.as_deref().unwrap_or("nothing");
    let text = base.as_ref().map_or("", |base| base.body());
    let diff = occupy(|| {
        changes
            .validator
            .files
            .difference((name, text), ("this spec", spec))
    });
    let orders = changes.orders_of(&candidate, standing).await;
    let mut nodes = Vec::new();
    if !changes.local.renderer.is_witness {
        nodes.push(changes.plan_here(&candidate).await);
    }
    // The others have turns of their own. Who kept this one for that long could wait for somebody who waits for it.
    drop(turn);
    if !this_node_only {
        let others = changes.fleet.others_with_haproxy().into_iter();
        let files = changes.validator.files.new_files(spec);
        let others = others.map(|node| Peer::plan(&changes.fleet.cluster, node, spec, &files));
        nodes.extend(join_all(others).await);
        nodes.sort_by(|a, b| a.node_id.cmp(&b.node_id));
    }
    Ok(Response::new(v1::PlanSpecResponse {
        waves: changes.rollouts.waves_of(spec),
        base_revision: base_revision.unwrap_or_default(),
        diff,
        nodes,
        warnings: warnings.into_iter().map(Into::into).collect(),
        orders,
    }))
}

impl Changes {
    /// What it would take to run `candidate` here, or why nobody can say.
    async fn plan_here(&self, candidate: &RenderedSpec) -> v1::NodePlan {
        let node_id = self.fleet.node.to_string();
        if let Some(own) = self.local.local_config.newest() {
            return v1::NodePlan {
                node_id,
                change: Change::Nothing.as_str().to_owned(),
                reason: own.words(),
                ..v1::NodePlan::default()
            };
        }
        let newest = self.local.renderer.current();
        let taken = self
            .validator
            .taken_here(candidate, newest.as_ref())
            .into_iter();
        let taken_ports = taken.map(Into::into).collect();
        match candidate.plan(&self.local.renderer.inspector).await {
            Ok(plan) => v1::NodePlan {
                taken_ports,
                node_id,
                change: plan.change.as_str().to_owned(),
                steps: plan.steps.iter().map(ToString::to_string).collect(),
                reason: plan.reason,
                error: String::new(),
            },
            Err(error) => v1::NodePlan {
                node_id,
                error,
                taken_ports,
                ..v1::NodePlan::default()
            },
        }
    }

    /// The certificates that the fleet would order if it had the spec `candidate`, which somebody of `standing` proposes.
    async fn orders_of(&self, candidate: &RenderedSpec, standing: Standing) -> Vec<String> {
        let secrets = self.fleet.secrets.open().unwrap_or_default();
        let mut told = Vec::new();
        for order in &candidate.spec.certificates {
            let name = CertificateName::new(order.name()).ok();
            if name.is_none_or(|name| secrets.get(&name).is_some()) {
                continue;
            }
            let issuer = order.issuers.first().map_or("", AcmeDirectory::name);
            let names = order.names.join(", ");
            let mut words = format!("{} from {issuer}, for {names}", order.name());
            if standing == Standing::MayApply && order.challenge() == Challenge::Http {
                let looks = order.names.iter().map(|name| self.astray(name));
                for astray in join_all(looks).await.into_iter().flatten() {
                    words = format!("{words}; {astray}");
                }
            }
            told.push(words);
        }
        told
    }

    /// Where `name` leads, if that is to none of the fleet's known addresses.
    async fn astray(&self, name: &str) -> Option<String> {
        let found = tokio::time::timeout(LOOK_UP, tokio::net::lookup_host((name, 80)));
        let found: Vec<_> = match found.await.ok()? {
            Ok(found) => found.map(|place| place.ip()).collect(),
            Err(_) => return Some(format!("{name} does not resolve yet")),
        };
        let view = self.fleet.view();
        let reports = view.members.iter().map(|member| &member.report);
        let own = reports.flat_map(|report| {
            let public = report.addresses.values().copied();
            public.chain([report.data_address])
        });
        let own: BTreeSet<IpAddr> = own.collect();
        let other = found.into_iter().find(|address| !own.contains(address))?;
        Some(format!(
            "{name} resolves to {other}, which is not a known address of any node"
        ))
    }
}
