//! What callers ask of this agent.
//!
//! The table below names each call of the administration API and what answers it; there is a file for each subject. Calls that
//! the leader or another node has to answer come here only on that node ([`hafleet_api::relay`]).
//!
//! - [`query`]: questions over all load balancers.
//! - [`lb_agent`]: what callers of an older program ask over HTTP.
//! - [`elb`]: what programs written for Elastic Load Balancing ask.
//! - [`limits`]: how much anybody may ask over a connection.

mod access_keys;
mod audit;
mod blocks;
mod certificates;
pub(crate) mod counts;
mod departure;
mod dns;
mod edits;
pub(crate) mod elb;
mod files;
pub(crate) mod lb_agent;
mod leaving;
pub(crate) mod limits;
mod lists;
mod nodes;
mod orders;
mod overrides;
mod people;
pub(crate) mod query;
mod rollouts;
pub(crate) mod routes;
mod sources;
mod specs;
mod status;
mod traces;
mod tried;
mod tried_edits;
mod trust;
mod turns;
mod waves;

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use hafleet_api::call::{author, note, optional};
use hafleet_api::gate::Note;
use hafleet_api::relay::{OwnClient, Place, Route};
use hafleet_api::v1::admin_server::Admin;
use hafleet_api::{Failure, v1};
use hafleet_cluster::{Cluster, LinkState, Member};
use hafleet_identity::HandshakeCounts;
use hafleet_model::overrides::Provenance;
use hafleet_model::{DocumentKind, FleetName, Header, NodeId};
use tokio::sync::watch;
use tonic::{Request, Response, Status};

use crate::audit::AuditLog;
use crate::features::Features;
use crate::health::changes::Changes;
use crate::health::served::Served;
use crate::http::dashboard::Logins;
use crate::leader::acme::AcmeHandle;
use crate::leader::certificates::CertificateWriter;
use crate::leader::discovery::DiscoveryHandle;
use crate::leader::dns::DnsHandle;
use crate::leader::rollout::{Outcomes, Shown};
use crate::leader::written::words;
use crate::node::activity::Activity;
use crate::node::applies::Applies;
use crate::node::blocks::Blocking;
use crate::node::counting::Counts;
use crate::node::data_plane::LastSeen;
use crate::node::documents::Documents;
use crate::node::local_config::LocalConfigStore;
use crate::node::reloads::ReloadLog;
use crate::peers;
use crate::traces::Traces;
use crate::trust::joins::Issuing;
use crate::trust::revocations::RevocationStore;
pub(crate) use edits::Edits;
pub(crate) use leaving::Leaving;
pub(crate) use rollouts::Ending;
pub(crate) use turns::Turns;

/// For how long a live node must not have answered before calls go round.
const CUT_FOR: Duration = Duration::from_secs(3);
/// By how many others a call is tried where a path is cut.
const MAX_WAYS: usize = 3;

/// This agent's answers to the administration API. Cheap to clone.
#[derive(Clone)]
pub(crate) struct AdminApi {
    pub(crate) fleet: FleetName,
    pub(crate) node: NodeId,
    /// It runs no HAProxy.
    pub(crate) is_witness: bool,
    pub(crate) features: Features,
    pub(crate) cluster: Cluster,
    pub(crate) documents: Documents,
    /// Who is blocked, and what HAProxy makes of it.
    pub(crate) blocks: Blocking,
    pub(crate) certificates: CertificateWriter,
    pub(crate) local_config: LocalConfigStore,
    pub(crate) discovery: DiscoveryHandle,
    pub(crate) dns: DnsHandle,
    pub(crate) acme: AcmeHandle,
    pub(crate) reloads: ReloadLog,
    pub(crate) last_seen: watch::Receiver<LastSeen>,
    /// The certificates that this node's HAProxy shows.
    pub(crate) served: watch::Receiver<Arc<[Served]>>,
    /// What may have brought about what befalls backends.
    pub(crate) changes: Changes,
    pub(crate) activity: Activity,
    /// The traffic monitor of this node.
    pub(crate) monitor: crate::health::traffic::SharedMonitor,
    pub(crate) audit: AuditLog,
    pub(crate) revocations: RevocationStore,
    pub(crate) issuing: Arc<Issuing>,
    /// Into this node's dashboard, where it serves one.
    pub(crate) logins: Option<Logins>,
    pub(crate) leaving: Leaving,
    pub(crate) applies: Applies,
    /// What load balancers have counted for rate limits of the fleet, while this node leads.
    pub(crate) counts: Counts,
    pub(crate) outcomes: Outcomes,
    pub(crate) traces: Traces,
    /// Of connections to the agent's port.
    pub(crate) handshakes: Arc<HandshakeCounts>,
    /// Small changes to the spec that wait for their turn.
    pub(crate) edits: Arc<Edits>,
    /// How the trial goes that this node watches as the leader.
    pub(crate) trial: Shown,
    /// Where specs and templates are read for those who may not apply them.
    pub(crate) checks: Turns,
}

macro_rules! answered {
    ($($call:ident($request:ident) -> $answer:ident: $subject:ident::$function:ident;)*) => {
        #[tonic::async_trait]
        impl Admin for AdminApi {
            type WatchStatusStream = status::Watch;

            async fn watch_status(
                &self,
                request: Request<v1::WatchStatusRequest>,
            ) -> Result<Response<status::Watch>, Status> {
                status::watch(self, request).await
            }

            type WatchDepartureStream = departure::Watch;

            async fn watch_departure(
                &self,
                request: Request<v1::WatchDepartureRequest>,
            ) -> Result<Response<departure::Watch>, Status> {
                departure::watch(self, request).await
            }

            $(async fn $call(
                &self,
                request: Request<v1::$request>,
            ) -> Result<Response<v1::$answer>, Status> {
                $subject::$function(self, request).await
            })*
        }
    };
}

answered! {
    get_status(GetStatusRequest) -> FleetStatus: status::get;
    get_node(GetNodeRequest) -> NodeDetail: status::node;

    check_spec(CheckSpecRequest) -> CheckSpecResponse: specs::check;
    render_spec(RenderSpecRequest) -> RenderSpecResponse: specs::render;
    get_route(GetRouteRequest) -> GetRouteResponse: routes::get;
    plan_spec(PlanSpecRequest) -> PlanSpecResponse: specs::plan;
    apply_spec(ApplySpecRequest) -> WriteSpecResponse: specs::apply;
    start_rollout(StartRolloutRequest) -> StartRolloutResponse: rollouts::start;
    get_rollout(GetRolloutRequest) -> GetRolloutResponse: rollouts::get;
    promote_rollout(PromoteRolloutRequest) -> WriteSpecResponse: rollouts::promote;
    pause_rollout(PauseRolloutRequest) -> WriteOverrideResponse: rollouts::pause;
    resume_rollout(ResumeRolloutRequest) -> WriteOverrideResponse: rollouts::resume;
    abort_rollout(AbortRolloutRequest) -> WriteOverrideResponse: rollouts::abort;
    edit_spec(EditSpecRequest) -> WriteSpecResponse: edits::edit;
    rollback_spec(RollbackSpecRequest) -> WriteSpecResponse: specs::rollback;
    get_spec(GetSpecRequest) -> GetSpecResponse: specs::get;
    get_spec_files(GetSpecFilesRequest) -> GetSpecFilesResponse: files::get;
    list_spec_history(ListSpecHistoryRequest) -> ListSpecHistoryResponse: specs::history;
    diff_spec(DiffSpecRequest) -> DiffSpecResponse: specs::diff;
    get_spec_schema(GetSpecSchemaRequest) -> GetSpecSchemaResponse: specs::schema;

    list_certificates(ListCertificatesRequest) -> ListCertificatesResponse: certificates::list;
    get_certificate(GetCertificateRequest) -> CertificateInfo: certificates::get;
    list_certificate_orders(ListCertificateOrdersRequest) -> ListCertificateOrdersResponse: orders::list;
    order_certificate(OrderCertificateRequest) -> OrderCertificateResponse: orders::order;
    list_certificate_issuers(ListCertificateIssuersRequest) -> ListCertificateIssuersResponse: orders::issuers;
    put_certificate_issuer(PutCertificateIssuerRequest) -> WriteCertificateResponse: orders::put_issuer;
    put_certificate(PutCertificateRequest) -> WriteCertificateResponse: certificates::put;
    remove_certificate(RemoveCertificateRequest) -> WriteCertificateResponse: certificates::remove;
    put_access_key(PutAccessKeyRequest) -> WriteCertificateResponse: access_keys::put;
    remove_access_key(RemoveAccessKeyRequest) -> WriteCertificateResponse: access_keys::remove;
    list_access_keys(ListAccessKeysRequest) -> ListAccessKeysResponse: access_keys::list;
    rotate_secrets_key(RotateSecretsKeyRequest) -> WriteCertificateResponse: certificates::rotate_key;

    list_sources(ListSourcesRequest) -> ListSourcesResponse: sources::list;
    confirm_endpoints(ConfirmEndpointsRequest) -> ConfirmEndpointsResponse: sources::confirm;
    publish_found(PublishFoundRequest) -> PublishFoundResponse: sources::publish;
    share_counts(ShareCountsRequest) -> ShareCountsResponse: counts::share;

    list_overrides(ListOverridesRequest) -> ListOverridesResponse: overrides::list;
    drain_node(DrainNodeRequest) -> WriteOverrideResponse: overrides::drain;
    undrain_node(UndrainNodeRequest) -> WriteOverrideResponse: overrides::undrain;
    set_server_state(SetServerStateRequest) -> WriteOverrideResponse: overrides::state;
    set_server_weight(SetServerWeightRequest) -> WriteOverrideResponse: overrides::weight;
    forget_node(ForgetNodeRequest) -> WriteOverrideResponse: overrides::forget;
    dismiss_conflict(DismissConflictRequest) -> WriteOverrideResponse: overrides::dismiss;

    block_networks(BlockNetworksRequest) -> WriteBlocksResponse: blocks::block;
    unblock_networks(UnblockNetworksRequest) -> WriteBlocksResponse: blocks::unblock;
    list_blocks(ListBlocksRequest) -> ListBlocksResponse: blocks::list;

    leave_fleet(LeaveFleetRequest) -> WriteOverrideResponse: leaving::leave;
    accept_leave(AcceptLeaveRequest) -> WriteOverrideResponse: leaving::accept;
    follow_fleet(FollowFleetRequest) -> FollowFleetResponse: nodes::follow_fleet;
    get_own_configuration(GetOwnConfigurationRequest) -> GetOwnConfigurationResponse: nodes::own_configuration;
    reload_node(ReloadNodeRequest) -> ReloadNodeResponse: nodes::reload;

    list_dns(ListDnsRequest) -> ListDnsResponse: dns::list;
    plan_dns(PlanDnsRequest) -> PlanDnsResponse: dns::plan;
    adopt_dns(AdoptDnsRequest) -> AdoptDnsResponse: dns::adopt;
    release_dns(ReleaseDnsRequest) -> ReleaseDnsResponse: dns::release;

    get_trace(GetTraceRequest) -> GetTraceResponse: traces::get;
    list_audit(ListAuditRequest) -> ListAuditResponse: audit::list;

    publish_revocations(PublishRevocationsRequest) -> PublishRevocationsResponse: trust::publish_revocations;
    get_revocations(GetRevocationsRequest) -> GetRevocationsResponse: trust::get_revocations;
    create_join_token(CreateJoinTokenRequest) -> CreateJoinTokenResponse: trust::create_token;
    list_join_tokens(ListJoinTokensRequest) -> ListJoinTokensResponse: trust::list_tokens;
    remove_join_token(RemoveJoinTokenRequest) -> RemoveJoinTokenResponse: trust::remove_token;
    put_issuer(PutIssuerRequest) -> WriteCertificateResponse: trust::put_issuer;
    renew_certificate(RenewCertificateRequest) -> RenewCertificateResponse: trust::renew;
    certify_person(CertifyPersonRequest) -> CertifyPersonResponse: people::certify;
    revoke_person(RevokePersonRequest) -> PublishRevocationsResponse: people::revoke;
    list_admissions(ListAdmissionsRequest) -> ListAdmissionsResponse: people::list_admissions;
    fetch_admissions(FetchAdmissionsRequest) -> ListAdmissionsResponse: people::fetch_admissions;
    create_login(CreateLoginRequest) -> CreateLoginResponse: people::log_in;
}

impl Route for AdminApi {
    fn leader(&self) -> Result<Place, Failure> {
        let leadership = self.cluster.view().borrow().leadership.clone();
        match &leadership.leader {
            Some(leader) => self.place(leader),
            None => Err(Failure::NoLeader {
                reason: words(&leadership.role),
            }),
        }
    }

    fn way_to(&self, node: &NodeId) -> Result<Place, Failure> {
        if !self.is_known(node) {
            return Err(Failure::UnknownNode(node.clone()));
        }
        self.place(node)
    }
}

/// What a change takes of its request: the note for the audit log, whose it is, and the message.
fn received<T>(request: Request<T>) -> Result<(Note, String, T), Status> {
    Ok((note(&request), author(&request)?, request.into_inner()))
}

impl AdminApi {
    /// The administration API as this agent itself calls it, in the name of whoever asked for what it does: also there, what the
    /// leader has to answer goes to the leader.
    pub(crate) fn client(&self) -> OwnClient<Self> {
        hafleet_api::relay::client(self.clone(), Arc::new(self.clone()))
    }

    fn place(&self, node: &NodeId) -> Result<Place, Failure> {
        if *node == self.node {
            return Ok(Place::Here);
        }
        let view = Arc::clone(&self.cluster.view().borrow());
        // Whoever has just died is suspect for a moment, too.
        let is_cut_off = |member: &Member| member.cut_off_for().is_some_and(|cut| cut > CUT_FOR);
        if view.member(node).is_some_and(is_cut_off) {
            let peers = view.live_peers().filter(|member| !is_cut_off(member));
            let peers = peers.filter(|member| member.link == Some(LinkState::Connected));
            let ways = peers.filter_map(|member| self.cluster.channel(&member.report.id).ok());
            return Ok(Place::Around(node.clone(), ways.take(MAX_WAYS).collect()));
        }
        let channel = peers::channel(&self.cluster, node)?;
        Ok(Place::There(node.clone(), channel))
    }

    fn is_known(&self, node: &NodeId) -> bool {
        self.cluster.view().borrow().member(node).is_some()
    }

    /// The live nodes but this one.
    fn others(&self) -> Vec<NodeId> {
        let view = Arc::clone(&self.cluster.view().borrow());
        let others = view.live_peers();
        others.map(|member| member.report.id.clone()).collect()
    }

    /// Adds to `known` what all other live nodes answer. Returns why some do not, in words.
    async fn ask_others<T, A: Future<Output = Result<Vec<T>, String>>>(
        &self,
        ask: impl Fn(NodeId) -> A,
        known: &mut Vec<T>,
    ) -> Vec<String> {
        let mut missing = Vec::new();
        for answer in join_all(self.others().into_iter().map(ask)).await {
            match answer {
                Ok(more) => known.extend(more),
                Err(why) => missing.push(why),
            }
        }
        missing
    }

    /// The live nodes but this one that run an HAProxy.
    fn others_with_haproxy(&self) -> Vec<NodeId> {
        let view = Arc::clone(&self.cluster.view().borrow());
        let others = view.live_peers();
        let others = others.filter(|member| !member.report.is_witness);
        others.map(|member| member.report.id.clone()).collect()
    }

    /// The revisions of `kind` that lost in a conflict and that nobody has dismissed, newest first.
    fn conflicts_of(&self, kind: DocumentKind) -> Vec<Header> {
        let overrides = self.documents.overrides.newest().overrides;
        let lost = self.cluster.conflicts(kind);
        let lost = lost.iter().rev().map(|conflict| &conflict.header);
        let lost = lost.filter(|header| overrides.dismissal(kind, header.stamp).is_none());
        lost.cloned().collect()
    }

    /// Those that somebody has dismissed, newest first.
    fn dismissed_of(&self, kind: DocumentKind) -> Vec<(Header, Provenance)> {
        let overrides = self.documents.overrides.newest().overrides;
        let lost = self.cluster.conflicts(kind);
        let lost = lost.iter().rev().map(|conflict| &conflict.header);
        let dismissed = lost.filter_map(|header| {
            let dismissal = overrides.dismissal(kind, header.stamp)?;
            Some((header.clone(), dismissal.provenance.clone()))
        });
        dismissed.collect()
    }
}

/// Refuses what is no node's name: a call for another node has gone there.
fn this_node(node_id: &str) -> Result<(), Failure> {
    optional::<NodeId>("node_id", node_id).map(drop)
}
