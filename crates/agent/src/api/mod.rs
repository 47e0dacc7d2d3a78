//! The agent's APIs.
//!
//! The table below routes each RPC of the administration API to its handler. Each handler is defined in the module of
//! its feature. A call that another node must handle does not reach the table: [`hafleet_api::relay`] forwards it.
//!
//! - [`query`]: queries across all load balancers.
//! - [`lb_agent`] and [`elb`]: connect the agent to the gateways that emulate lb-agent and the AWS ELB API.

mod audit;
mod checks;
pub(crate) mod elb;
pub(crate) mod lb_agent;
pub(crate) mod query;
mod traces;

use std::sync::Arc;

use hafleet_api::relay::InProcessClient;
use hafleet_api::v1;
use hafleet_api::v1::admin_server::Admin;
use hafleet_changes::rpc::{confirm, parts, plan, rollouts, routes, specs};
use hafleet_changes::{Changes, Rollouts};
use hafleet_controllers::blocklist::controller::BlocklistHandle;
use hafleet_controllers::certificates::acme::requests::AcmeHandle;
use hafleet_controllers::certificates::served::LoadedCertificatesSender;
use hafleet_controllers::certificates::writer::CertificateWriter;
use hafleet_controllers::certificates::{self, access_keys, acme};
use hafleet_controllers::discovery::requests::DiscoveryHandle;
use hafleet_controllers::dns::requests::DnsHandle;
use hafleet_controllers::members::departure;
use hafleet_controllers::members::leave::{self, LeaveSignal};
use hafleet_controllers::rate_limits::counts::FleetCounts;
use hafleet_controllers::traffic::failures;
use hafleet_controllers::traffic::rpc::{self as traffic, UpdateStream, WatchSlots};
use hafleet_controllers::{blocklist, discovery, dns, overrides, rate_limits};
use hafleet_dataplane::{LocalNode, rpc as node_rpc};
use hafleet_identity::Credentials;
use hafleet_state::{Fleet, Permits, Traces};
use tonic::{Request, Response, Status};

use crate::audit::AuditLog;
use crate::backup;
use crate::events::{self, log::EventLog};
use crate::health::status::{self, StatusSource};
use crate::http::dashboard::{self, Logins};
use crate::trust;
use crate::trust::rpc::TrustApi;
use query::QueryApi;

/// The dependencies that the routing table passes to RPC handlers. Cheap to clone.
#[derive(Clone)]
pub(crate) struct AdminApi {
    pub(crate) fleet: Fleet,
    pub(crate) local: LocalNode,
    pub(crate) changes: Changes,
    pub(crate) rollouts: Rollouts,
    /// The concurrency limit that the certificate RPCs share with `changes`.
    pub(crate) permits: Permits,
    pub(crate) blocklist: BlocklistHandle,
    pub(crate) certificates: CertificateWriter,
    pub(crate) served: LoadedCertificatesSender,
    pub(crate) acme: AcmeHandle,
    pub(crate) discovery: DiscoveryHandle,
    pub(crate) dns: DnsHandle,
    pub(crate) leaving: LeaveSignal,
    /// The per-client counters of fleet-wide rate limits.
    pub(crate) counts: FleetCounts,
    pub(crate) status: StatusSource,
    pub(crate) queries: QueryApi,
    pub(crate) trust: TrustApi,
    pub(crate) credentials: Arc<Credentials>,
    /// The dashboard's logins, if this agent serves the dashboard.
    pub(crate) logins: Option<Logins>,
    pub(crate) audit: AuditLog,
    pub(crate) events: EventLog,
    pub(crate) traces: Traces,
    pub(crate) watch_slots: WatchSlots,
}

impl AdminApi {
    /// Returns an in-process client with which a handler can make further RPCs on behalf of its caller. Like external
    /// calls, these RPCs are forwarded if another node must handle them.
    pub(crate) fn client(&self) -> InProcessClient<Self> {
        hafleet_api::relay::client(self.clone(), Arc::new(self.fleet.clone()))
    }
}

/// Implements [`Admin`] from a table with one row per unary RPC. The four streaming RPCs are written out in the macro.
///
/// The row `rpc(Request) -> Response: handler(field, method());` defines the method `rpc`, which calls
/// `handler(&self.field, &self.method(), request)`.
///
/// The `()` after a dependency is an optional group in the pattern. `macro_rules!` can expand such a group only if it
/// contains a metavariable. `$none` is that metavariable, and it always matches nothing.
macro_rules! rpc_table {
    ($($call:ident($request:ident) -> $response:ident: $($handler:ident)::+($($handle:ident $(($($none:tt)*))?),*);)*) => {
        #[tonic::async_trait]
        impl Admin for AdminApi {
            type WatchStatusStream = status::StatusStream;

            async fn watch_status(
                &self,
                request: Request<v1::WatchStatusRequest>,
            ) -> Result<Response<status::StatusStream>, Status> {
                status::watch(&self.status, request).await
            }

            type WatchDepartureStream = departure::DepartureStream;

            async fn watch_departure(
                &self,
                request: Request<v1::WatchDepartureRequest>,
            ) -> Result<Response<departure::DepartureStream>, Status> {
                departure::watch(&self.fleet, &self.client(), request).await
            }

            type WatchTrafficStream = UpdateStream<v1::TrafficUpdate>;

            async fn watch_traffic(
                &self,
                request: Request<v1::WatchTrafficRequest>,
            ) -> Result<Response<Self::WatchTrafficStream>, Status> {
                traffic::watch(&self.fleet, &self.credentials, self.client(), &request)
            }

            type WatchNodeTrafficStream = UpdateStream<v1::NodeTrafficUpdate>;

            async fn watch_node_traffic(
                &self,
                request: Request<v1::WatchNodeTrafficRequest>,
            ) -> Result<Response<Self::WatchNodeTrafficStream>, Status> {
                traffic::watch_node(&self.local, &self.credentials, &self.watch_slots, &request)
            }

            $(async fn $call(
                &self,
                request: Request<v1::$request>,
            ) -> Result<Response<v1::$response>, Status> {
                $($handler)::+($(&self.$handle $(($($none)*))?,)* request).await
            })*
        }
    };
}

// Released RPC names cannot change, so some use older terms:
// - `certificate_issuer`: an ACME CA
// - `issuer`: the fleet's intermediate CA
// - `person`: a user
// - `found`: the servers that a node has discovered
// - `own_configuration`: a node-local configuration, which replaces the fleet's spec on that node
rpc_table! {
    get_status(GetStatusRequest) -> FleetStatus: status::get(status);
    get_node(GetNodeRequest) -> NodeDetail: status::node(status);
    check_spec(CheckSpecRequest) -> CheckSpecResponse: specs::check(changes);
    render_spec(RenderSpecRequest) -> RenderSpecResponse: specs::render(changes);
    get_route(GetRouteRequest) -> GetRouteResponse: routes::get(changes, client());
    plan_spec(PlanSpecRequest) -> PlanSpecResponse: plan::plan(changes);
    apply_spec(ApplySpecRequest) -> WriteSpecResponse: specs::apply(changes);
    start_rollout(StartRolloutRequest) -> StartRolloutResponse: rollouts::start(rollouts);
    get_rollout(GetRolloutRequest) -> GetRolloutResponse: rollouts::get(rollouts);
    get_change_outcome(GetChangeOutcomeRequest) -> ChangeOutcome: rollouts::change_outcome(rollouts);
    promote_rollout(PromoteRolloutRequest) -> WriteSpecResponse: rollouts::promote(rollouts);
    pause_rollout(PauseRolloutRequest) -> WriteOverrideResponse: rollouts::pause(rollouts);
    resume_rollout(ResumeRolloutRequest) -> WriteOverrideResponse: rollouts::resume(rollouts);
    abort_rollout(AbortRolloutRequest) -> WriteOverrideResponse: rollouts::abort(rollouts);
    edit_spec(EditSpecRequest) -> WriteSpecResponse: specs::edit(changes);
    rollback_spec(RollbackSpecRequest) -> WriteSpecResponse: specs::rollback(changes);
    plan_part(PlanPartRequest) -> PlanSpecResponse: parts::plan(changes);
    apply_part(ApplyPartRequest) -> WriteSpecResponse: parts::apply(changes);
    plan_parts(PlanPartsRequest) -> PlanSpecResponse: parts::plan_several(changes);
    apply_parts(ApplyPartsRequest) -> WriteSpecResponse: parts::apply_several(changes);
    remove_part(RemovePartRequest) -> WriteSpecResponse: parts::remove(changes);
    rollback_part(RollbackPartRequest) -> WriteSpecResponse: parts::rollback(changes);
    list_parts(ListPartsRequest) -> ListPartsResponse: parts::list(changes);
    get_spec(GetSpecRequest) -> GetSpecResponse: specs::get(fleet);
    get_spec_files(GetSpecFilesRequest) -> GetSpecFilesResponse: specs::files(fleet);
    list_spec_history(ListSpecHistoryRequest) -> ListSpecHistoryResponse: specs::history(changes);
    confirm_revisions(ConfirmRevisionsRequest) -> ConfirmRevisionsResponse: confirm::revisions(changes);
    diff_spec(DiffSpecRequest) -> DiffSpecResponse: specs::diff(changes);
    get_spec_schema(GetSpecSchemaRequest) -> GetSpecSchemaResponse: specs::schema();
    list_certificates(ListCertificatesRequest) -> ListCertificatesResponse: certificates::rpc::list(certificates, permits, served);
    get_certificate(GetCertificateRequest) -> CertificateInfo: certificates::rpc::get(certificates, permits);
    list_certificate_orders(ListCertificateOrdersRequest) -> ListCertificateOrdersResponse: acme::rpc::list(fleet, acme);
    order_certificate(OrderCertificateRequest) -> OrderCertificateResponse: acme::rpc::order(fleet, acme);
    list_certificate_issuers(ListCertificateIssuersRequest) -> ListCertificateIssuersResponse: acme::rpc::issuers(fleet);
    put_certificate_issuer(PutCertificateIssuerRequest) -> WriteCertificateResponse: acme::rpc::put_issuer(certificates);
    put_certificate(PutCertificateRequest) -> WriteCertificateResponse: certificates::rpc::put(certificates);
    remove_certificate(RemoveCertificateRequest) -> WriteCertificateResponse: certificates::rpc::remove(certificates);
    put_access_key(PutAccessKeyRequest) -> WriteCertificateResponse: access_keys::put(certificates, credentials);
    remove_access_key(RemoveAccessKeyRequest) -> WriteCertificateResponse: access_keys::remove(certificates);
    list_access_keys(ListAccessKeysRequest) -> ListAccessKeysResponse: access_keys::list(fleet, credentials);
    rotate_secrets_key(RotateSecretsKeyRequest) -> WriteCertificateResponse: certificates::rpc::rotate_key(certificates);
    create_backup(CreateBackupRequest) -> CreateBackupResponse: backup::create::create(trust);
    restore_backup(RestoreBackupRequest) -> RestoreBackupResponse: backup::restore::restore(trust, changes, blocklist);
    take_over(TakeOverRequest) -> TakeOverResponse: backup::hold::take_over(fleet, dns);
    list_sources(ListSourcesRequest) -> ListSourcesResponse: discovery::rpc::list(fleet, discovery);
    confirm_endpoints(ConfirmEndpointsRequest) -> ConfirmEndpointsResponse: discovery::rpc::confirm(fleet, discovery);
    publish_found(PublishFoundRequest) -> PublishFoundResponse: discovery::rpc::publish(fleet, discovery);
    share_counts(ShareCountsRequest) -> ShareCountsResponse: rate_limits::rpc::share(fleet, counts);
    list_overrides(ListOverridesRequest) -> ListOverridesResponse: overrides::rpc::list(local);
    drain_node(DrainNodeRequest) -> WriteOverrideResponse: overrides::rpc::drain(local);
    undrain_node(UndrainNodeRequest) -> WriteOverrideResponse: overrides::rpc::undrain(local);
    set_server_state(SetServerStateRequest) -> WriteOverrideResponse: overrides::rpc::state(local, client());
    set_server_weight(SetServerWeightRequest) -> WriteOverrideResponse: overrides::rpc::weight(local);
    set_maintenance(SetMaintenanceRequest) -> WriteOverrideResponse: overrides::maintenance::set(local);
    forget_node(ForgetNodeRequest) -> WriteOverrideResponse: overrides::rpc::forget(local);
    dismiss_conflict(DismissConflictRequest) -> WriteOverrideResponse: overrides::rpc::dismiss(local);
    block_networks(BlockNetworksRequest) -> WriteBlocksResponse: blocklist::rpc::block(blocklist);
    unblock_networks(UnblockNetworksRequest) -> WriteBlocksResponse: blocklist::rpc::unblock(blocklist);
    block_user_agent(BlockUserAgentRequest) -> WriteBlocksResponse: blocklist::user_agents::block(blocklist);
    unblock_user_agent(UnblockUserAgentRequest) -> WriteBlocksResponse: blocklist::user_agents::unblock(blocklist);
    list_blocks(ListBlocksRequest) -> ListBlocksResponse: blocklist::rpc::list(blocklist);
    leave_fleet(LeaveFleetRequest) -> WriteOverrideResponse: leave::leave(fleet, leaving, client());
    accept_leave(AcceptLeaveRequest) -> WriteOverrideResponse: leave::accept(local);
    follow_fleet(FollowFleetRequest) -> FollowFleetResponse: node_rpc::follow_fleet(local);
    get_own_configuration(GetOwnConfigurationRequest) -> GetOwnConfigurationResponse: node_rpc::own_configuration(local);
    reload_node(ReloadNodeRequest) -> ReloadNodeResponse: node_rpc::reload(local);
    list_dns(ListDnsRequest) -> ListDnsResponse: dns::rpc::list(fleet, dns);
    plan_dns(PlanDnsRequest) -> PlanDnsResponse: dns::rpc::plan(fleet, dns);
    adopt_dns(AdoptDnsRequest) -> AdoptDnsResponse: dns::rpc::adopt(fleet, dns);
    release_dns(ReleaseDnsRequest) -> ReleaseDnsResponse: dns::rpc::release(fleet, dns);
    list_failed_requests(ListFailedRequestsRequest) -> FailedRequests: failures::list(fleet, credentials, client());
    list_node_failed_requests(ListNodeFailedRequestsRequest) -> FailedRequests: failures::list_node(local, credentials);
    get_trace(GetTraceRequest) -> GetTraceResponse: traces::get(fleet, traces);
    list_audit(ListAuditRequest) -> ListAuditResponse: audit::list(fleet, audit);
    list_events(ListEventsRequest) -> ListEventsResponse: events::rpc::list(fleet, events);
    publish_revocations(PublishRevocationsRequest) -> PublishRevocationsResponse: trust::rpc::publish_revocations(trust);
    get_revocations(GetRevocationsRequest) -> GetRevocationsResponse: trust::rpc::get_revocations(trust);
    create_join_token(CreateJoinTokenRequest) -> CreateJoinTokenResponse: trust::rpc::create_token(trust);
    list_join_tokens(ListJoinTokensRequest) -> ListJoinTokensResponse: trust::rpc::list_tokens(trust);
    remove_join_token(RemoveJoinTokenRequest) -> RemoveJoinTokenResponse: trust::rpc::remove_token(trust);
    put_issuer(PutIssuerRequest) -> WriteCertificateResponse: trust::rpc::put_issuer(trust);
    renew_certificate(RenewCertificateRequest) -> RenewCertificateResponse: trust::rpc::renew(trust);
    certify_person(CertifyPersonRequest) -> CertifyPersonResponse: trust::users::certify(trust);
    revoke_person(RevokePersonRequest) -> PublishRevocationsResponse: trust::users::revoke(trust);
    list_admissions(ListAdmissionsRequest) -> ListAdmissionsResponse: trust::users::list_admissions(trust);
    fetch_admissions(FetchAdmissionsRequest) -> ListAdmissionsResponse: trust::users::fetch_admissions(trust);
    create_login(CreateLoginRequest) -> CreateLoginResponse: dashboard::log_in(fleet, logins);
}
