//! The `PlanSpec` handler, which reports what a spec would change on each node.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::time::{Duration, SystemTime};

use futures_util::future::join_all;
use futures_util::{StreamExt as _, stream};
use hafleet_acme::StoredCertificate;
use hafleet_acme::remembered::Remembered;
use hafleet_api::call::{RpcResult, caller};
use hafleet_api::{access, v1};
use hafleet_dataplane::RenderedSpec;
use hafleet_kit::block_in_place;
use hafleet_model::report::ApplyMethod;
use hafleet_model::secrets::CertificateName;
use hafleet_model::spec::{AcmeDirectory, BindAddress, Challenge, Spec, SpecPermission};
use hafleet_state::Peer;
use tonic::{Request, Response};

use super::comparison::PlannedSpec;
use crate::apply::Changes;
use crate::parts;

const DNS_LOOKUP_TIMEOUT: Duration = Duration::from_secs(2);
/// The number of certificates whose names are resolved concurrently. The `https` preset orders one for each host.
const CONCURRENT_ORDER_CHECKS: usize = 16;

/// Validates the spec, and plans it on every live node. The node that receives the user's call is the *coordinator*. It
/// requests each other node's plan with `this_node_only` set.
pub async fn plan(
    changes: &Changes,
    request: Request<v1::PlanSpecRequest>,
) -> RpcResult<v1::PlanSpecResponse> {
    let caller = &caller(&request)?.clone();
    let permit = changes.permits.acquire_for_validation(caller).await?;
    let permission = access::spec_permission(caller);
    let author = caller.identity.principal.to_string();
    let v1::PlanSpecRequest {
        spec,
        this_node_only,
        files,
        allow_unvalidated,
        parts,
        with_parts,
    } = request.into_inner();

    // Look up the contents of the spec's files and parts, and add their digests to the spec's text.
    let replacement = parts::replacement(parts, with_parts)?;
    let files = parts::add_to_files(&changes.fleet.specs, files, replacement, &author)?;
    let replaces_parts = files.contains_key(parts::PARTS_KEY);
    let resolved = changes
        .validator
        .files
        .resolve_proposal(&spec, files, permit.as_ref())
        .await?;
    let spec = resolved.text.as_str();
    let planned = PlannedSpec {
        text: spec,
        replaces_parts,
        // Passing the author enables a warning if the spec would undo other users' changes. Only the coordinator needs
        // that warning.
        author: (!this_node_only).then_some(&author),
    };

    // Adding the digests can move lines of the spec. Map the line numbers in errors back to the submitted text.
    let shift_lines = |failure| resolved.line_shift.remap_failure(failure);

    // Rendering fails if a non-admin submits content that only an admin may submit. If `allow_unvalidated` is set, the
    // handler then returns only a comparison with the current spec, without the nodes' plans.
    let rendered = changes.local.renderer.read_preview(spec, caller);
    let mut rendered = match rendered.map_err(shift_lines) {
        Err(failure) if allow_unvalidated => {
            let plan = changes.unvalidated_plan(planned, failure, permit.as_ref());
            return Ok(Response::new(plan.await?));
        }
        rendered => rendered?,
    };
    // Only the coordinator runs the routing tests and checks that the binary has the required features.
    rendered.enforces_tests = !this_node_only;
    if !this_node_only {
        rendered.check_features(changes.validator.features)?;
    }
    let report = changes.validator.check_with_haproxy(&rendered, spec).await;
    let report = report.map_err(shift_lines)?;
    let mut warnings = resolved.line_shift.remap_diagnostics(report.warnings);

    let waves = changes.rollouts.planned_waves(spec);
    if !waves.is_empty() {
        let accepted_frontends = BTreeSet::new();
        warnings.extend(
            changes
                .validator
                .canary_warnings(&rendered.spec, &accepted_frontends),
        );
    }
    let comparison = changes.compare(planned, permit.as_ref()).await?;
    let orders = changes.certificate_orders(&rendered, permission).await;

    let mut nodes = Vec::new();
    // A witness counts towards the quorum but runs no HAProxy, so it has no plan.
    if !changes.local.renderer.is_witness {
        nodes.push(changes.plan_locally(&rendered).await);
    }
    // Other nodes acquire their own validation permits. Holding this permit while waiting for them could deadlock.
    drop(permit);
    if !this_node_only {
        let peers = changes.fleet.live_peers_with_haproxy().into_iter();
        let files = changes.validator.files.new_files(spec);
        let peers = peers.map(|node| Peer::plan(&changes.fleet.cluster, node, spec, &files));
        nodes.extend(join_all(peers).await);
        nodes.sort_by(|a, b| a.node_id.cmp(&b.node_id));
    }
    let warnings = warnings.into_iter().map(Into::into);
    Ok(Response::new(v1::PlanSpecResponse {
        waves,
        nodes,
        warnings: warnings.chain(comparison.warnings).collect(),
        orders,
        passed_tests: u32::try_from(report.passed_tests).unwrap_or(u32::MAX),
        ..comparison
    }))
}

impl Changes {
    /// Returns the steps that this node would take to run the `rendered` spec, or the error that prevents planning.
    async fn plan_locally(&self, rendered: &RenderedSpec) -> v1::NodePlan {
        let node_id = self.fleet.node.to_string();
        // If this node runs a local configuration instead of the fleet's spec, a new spec would change nothing here.
        if let Some(local_config) = self.local.local_config.current() {
            return v1::NodePlan {
                node_id,
                change: ApplyMethod::Nothing.as_str().to_owned(),
                reason: local_config.describe(),
                ..v1::NodePlan::default()
            };
        }
        let current_spec = self.local.renderer.current();
        let conflicts = self
            .validator
            .local_port_conflicts(rendered, current_spec.as_ref())
            .into_iter();
        let taken_ports = conflicts.map(Into::into).collect();
        let inspector = &self.local.renderer.inspector;
        match rendered.plan(inspector).await {
            Ok(plan) => {
                let (connections, limit) = match plan.change {
                    ApplyMethod::Reload => inspector.connections_at_risk().await.unzip(),
                    _ => (None, None),
                };
                v1::NodePlan {
                    taken_ports,
                    node_id,
                    change: plan.change.as_str().to_owned(),
                    steps: plan.steps.iter().map(ToString::to_string).collect(),
                    reason: plan.reason,
                    error: String::new(),
                    open_connections: u32::try_from(connections.unwrap_or(0)).unwrap_or(u32::MAX),
                    hard_stop_after: limit.map(Into::into),
                }
            }
            Err(error) => v1::NodePlan {
                node_id,
                error,
                taken_ports,
                ..v1::NodePlan::default()
            },
        }
    }

    /// Describes the ACME certificates that the `rendered` spec needs and the fleet does not have yet. If the caller
    /// may apply the spec, also checks the DNS records of the domains that use HTTP-01.
    async fn certificate_orders(
        &self,
        rendered: &RenderedSpec,
        permission: SpecPermission,
    ) -> Vec<String> {
        let secrets = self.fleet.secrets.decrypt_newest().unwrap_or_default();
        let mut descriptions = Vec::new();
        let entries = &rendered.spec.certificates;
        let remembered = block_in_place(|| Remembered::default().updated(&secrets, entries));
        let now = SystemTime::now().try_into().unwrap_or_default();
        for entry in entries {
            if !remembered.adoptable_by(entry, now).is_empty() {
                continue;
            }
            let name = CertificateName::new(entry.name()).ok();
            let stored = name.and_then(|name| StoredCertificate::read(&secrets, &name, None));
            let reason = match stored.map(|stored| stored.replacement_reason(entry)) {
                // The certificate has not been issued yet.
                None => String::new(),
                Some(Some(reason)) => format!(", because {reason}"),
                // The stored certificate matches the spec.
                Some(None) => continue,
            };
            let ca = entry.issuers.first().map_or("", AcmeDirectory::name);
            let names = entry.names.join(", ");
            let mut description = format!("{} from {ca}, for {names}{reason}", entry.name());
            descriptions.push(async move {
                if permission == SpecPermission::Apply && entry.challenge() == Challenge::Http {
                    let names = entry.names.iter();
                    let lookups = names.map(|name| self.dns_warning(name, &rendered.spec));
                    for warning in join_all(lookups).await.into_iter().flatten() {
                        description = format!("{description}; {warning}");
                    }
                }
                description
            });
        }
        let descriptions = stream::iter(descriptions).buffered(CONCURRENT_ORDER_CHECKS);
        descriptions.collect().await
    }

    /// Returns a warning if the domain `name` does not resolve, or resolves to an address that the fleet would not
    /// have with `spec`. A lookup that times out causes no warning.
    async fn dns_warning(&self, name: &str, spec: &Spec) -> Option<String> {
        let lookup = tokio::time::timeout(DNS_LOOKUP_TIMEOUT, tokio::net::lookup_host((name, 80)));
        let resolved: Vec<_> = match lookup.await.ok()? {
            Ok(addresses) => addresses.map(|socket| socket.ip()).collect(),
            Err(_) => return Some(format!("{name} does not resolve yet")),
        };
        let view = self.fleet.view();
        let reports = view.members.iter().map(|member| &member.report);
        let node_addresses = reports.flat_map(|report| {
            let public = report.addresses.values().copied();
            public.chain([report.data_address])
        });
        let floating_ips = view.floating_ips().map(|(address, _)| address);
        let known = node_addresses.chain(floating_ips);
        let known: BTreeSet<_> = known.chain(declared_addresses(spec)).collect();
        let unknown_address = resolved
            .into_iter()
            .find(|address| !known.contains(address))?;
        Some(format!(
            "{name} resolves to {unknown_address}, which is not a known address of any node"
        ))
    }
}

/// Returns the VIPs and the explicit bind addresses of `spec`. No node reports them before the spec is applied.
fn declared_addresses(spec: &Spec) -> impl Iterator<Item = IpAddr> {
    let binds = spec.frontends.iter().flat_map(|frontend| &frontend.binds);
    let bound = binds.filter_map(|bind| match bind.address {
        BindAddress::Ip(address) => Some(address),
        BindAddress::Any | BindAddress::Node => None,
    });
    spec.virtual_routers().map(|(vip, _)| vip).chain(bound)
}
