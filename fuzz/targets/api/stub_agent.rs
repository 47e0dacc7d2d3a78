//! A stub agent behind the real API layer. It asserts that the requests it receives are well-formed, and rejects most
//! of them.

use std::net::IpAddr;
use std::sync::Arc;

use async_trait::async_trait;
use futures_util::StreamExt as _;
use futures_util::stream::{self, BoxStream};
use hafleet_api::audit::Recorder;
use hafleet_api::overrides::OverrideWrite;
use hafleet_api::query::{QueryHandler, QueryOptions};
use hafleet_api::v1::admin_server::Admin;
use hafleet_api::{Failure, call, v1};
use hafleet_gateways::lb_agent::{LbAgent, PostedConfig, Scope};
use hafleet_identity::{Caller, Identity};
use hafleet_model::{Revision, Term};
use hafleet_query::{
    Check, CheckResult, Evaluation, Expression, GatheredResults, NodeReading, PartialResult,
    PartialResultRequest, ProcessInfo, Statistics,
};
use tonic::{Request, Response, Status};

/// The number of unreachable nodes that a query tolerates.
const MAX_MISSING_NODES: u32 = 0;

pub(crate) struct StubAgent;

impl Recorder for StubAgent {
    fn record(&self, record: v1::AuditRecord) {
        assert!(
            record.method.chars().count() <= 120,
            "audit method was not truncated"
        );
        assert!(
            record.subject.chars().count() <= 200,
            "audit subject was not truncated"
        );
        assert!(
            record.message.chars().count() <= 400,
            "audit message was not truncated"
        );
    }

    fn record_unauthenticated(&self, _: IpAddr, record: v1::AuditRecord) {
        self.record(record);
    }
}

/// Fails with an arbitrary error, because the stub has no state from which to respond.
fn reject<T>() -> Result<T, Failure> {
    Err(Failure::NoSpec)
}

#[async_trait]
impl LbAgent for StubAgent {
    async fn configure(&self, request: PostedConfig) -> Result<Option<Revision>, Failure> {
        assert!(
            !request.configuration.trim().is_empty(),
            "an empty configuration was accepted"
        );
        assert!(!request.author.is_empty() && !request.comment.is_empty());
        Ok(Some(Revision::new(Term(3), 17)))
    }

    async fn server_stats(&self, backend: &str, scope: Scope) -> GatheredResults {
        let page = format!(
            "# pxname,svname,type,status,weight,check_desc,last_chk\n\
             {backend},one,2,UP,100,Layer4 check passed,\n{backend},BACKEND,1,UP,100,,\n"
        );
        let partial = |id: &str| PartialResult {
            message: v1::NodePart {
                node_id: id.to_owned(),
                ..v1::NodePart::default()
            },
            table: Statistics::parse(&page).ok(),
            ..PartialResult::default()
        };
        let partial_results = match scope {
            Scope::ThisNode => vec![partial("lb1")],
            Scope::Fleet => vec![partial("lb1"), partial("lb2")],
        };
        GatheredResults {
            partial_results,
            ..GatheredResults::default()
        }
    }
}

#[async_trait]
impl QueryHandler for StubAgent {
    async fn check(&self, check: Check, _: QueryOptions, _: &Caller) -> CheckResult {
        check.answer(&GatheredResults::default(), MAX_MISSING_NODES)
    }

    async fn evaluate(
        &self,
        expression: Expression,
        _: QueryOptions,
        _: &Identity,
    ) -> Result<Evaluation, Failure> {
        Ok(expression.answer(&GatheredResults::default(), MAX_MISSING_NODES))
    }

    async fn gather(&self, _: &PartialResultRequest, _: QueryOptions) -> GatheredResults {
        GatheredResults::default()
    }

    async fn partial_result(&self, query: PartialResultRequest) -> Result<PartialResult, Failure> {
        let page = "# pxname,svname,type,status\napp,one,2,UP\n";
        Ok(query.extract(&NodeReading {
            node: v1::NodePart::default(),
            statistics: Statistics::parse(page).expect("invalid statistics page"),
            info: ProcessInfo::default(),
            certificates: Vec::new(),
            problems: None,
            counters: None,
            age: std::time::Duration::ZERO,
        }))
    }
}

/// Implements the `Admin` service from two lists of methods. The methods in the first list reject every request. The
/// methods under `overrides` first parse the request, and then reject it. For example, the row
/// `drain_node(DrainNodeRequest): drain;` parses the request with `OverrideWrite::drain`.
macro_rules! stub_admin {
    (
        { $($call:ident($request:ident) -> $response:ident;)* }
        overrides: { $($override_call:ident($override_request:ident): $parse:ident;)* }
    ) => {
        #[tonic::async_trait]
        impl Admin for StubAgent {
            type WatchStatusStream = BoxStream<'static, Result<v1::FleetStatus, Status>>;

            async fn watch_status(
                &self,
                _: Request<v1::WatchStatusRequest>,
            ) -> Result<Response<Self::WatchStatusStream>, Status> {
                Ok(Response::new(stream::empty().boxed()))
            }

            type WatchDepartureStream = BoxStream<'static, Result<v1::Departure, Status>>;

            async fn watch_departure(
                &self,
                _: Request<v1::WatchDepartureRequest>,
            ) -> Result<Response<Self::WatchDepartureStream>, Status> {
                Ok(Response::new(stream::empty().boxed()))
            }

            type WatchTrafficStream = BoxStream<'static, Result<v1::TrafficUpdate, Status>>;

            async fn watch_traffic(
                &self,
                request: Request<v1::WatchTrafficRequest>,
            ) -> Result<Response<Self::WatchTrafficStream>, Status> {
                let filter = hafleet_api::traffic::Filter::parse(request.get_ref().filter.as_ref())?;
                // Only check that matching does not panic.
                filter.matches(&v1::CapturedRequest::default());
                Ok(Response::new(stream::empty().boxed()))
            }

            type WatchNodeTrafficStream = BoxStream<'static, Result<v1::NodeTrafficUpdate, Status>>;

            async fn watch_node_traffic(
                &self,
                _: Request<v1::WatchNodeTrafficRequest>,
            ) -> Result<Response<Self::WatchNodeTrafficStream>, Status> {
                Ok(Response::new(stream::empty().boxed()))
            }

            async fn check_spec(
                &self,
                request: Request<v1::CheckSpecRequest>,
            ) -> Result<Response<v1::CheckSpecResponse>, Status> {
                let loaded = hafleet_model::spec::load(&request.get_ref().spec);
                loaded.map_err(Failure::InvalidSpec)?;
                Ok(Response::new(v1::CheckSpecResponse::default()))
            }

            $(async fn $call(
                &self,
                request: Request<v1::$request>,
            ) -> Result<Response<v1::$response>, Status> {
                assert!(!call::author(&request)?.is_empty());
                Ok(reject()?)
            })*

            $(async fn $override_call(
                &self,
                request: Request<v1::$override_request>,
            ) -> Result<Response<v1::WriteOverrideResponse>, Status> {
                let author = call::author(&request)?;
                let write = OverrideWrite::$parse(author, request.into_inner())?;
                assert!(!write.intent.author.is_empty());
                Ok(reject()?)
            })*
        }
    };
}

stub_admin! {
    {
        get_status(GetStatusRequest) -> FleetStatus;
        get_node(GetNodeRequest) -> NodeDetail;
        list_failed_requests(ListFailedRequestsRequest) -> FailedRequests;
        list_node_failed_requests(ListNodeFailedRequestsRequest) -> FailedRequests;
        render_spec(RenderSpecRequest) -> RenderSpecResponse;
        get_route(GetRouteRequest) -> GetRouteResponse;
        plan_spec(PlanSpecRequest) -> PlanSpecResponse;
        apply_spec(ApplySpecRequest) -> WriteSpecResponse;
        edit_spec(EditSpecRequest) -> WriteSpecResponse;
        rollback_spec(RollbackSpecRequest) -> WriteSpecResponse;
        get_spec(GetSpecRequest) -> GetSpecResponse;
        get_spec_files(GetSpecFilesRequest) -> GetSpecFilesResponse;
        list_spec_history(ListSpecHistoryRequest) -> ListSpecHistoryResponse;
        diff_spec(DiffSpecRequest) -> DiffSpecResponse;
        get_spec_schema(GetSpecSchemaRequest) -> GetSpecSchemaResponse;
        list_certificates(ListCertificatesRequest) -> ListCertificatesResponse;
        get_certificate(GetCertificateRequest) -> CertificateInfo;
        confirm_revisions(ConfirmRevisionsRequest) -> ConfirmRevisionsResponse;
        list_certificate_orders(ListCertificateOrdersRequest) -> ListCertificateOrdersResponse;
        order_certificate(OrderCertificateRequest) -> OrderCertificateResponse;
        list_certificate_issuers(ListCertificateIssuersRequest) -> ListCertificateIssuersResponse;
        put_certificate_issuer(PutCertificateIssuerRequest) -> WriteCertificateResponse;
        put_certificate(PutCertificateRequest) -> WriteCertificateResponse;
        remove_certificate(RemoveCertificateRequest) -> WriteCertificateResponse;
        rotate_secrets_key(RotateSecretsKeyRequest) -> WriteCertificateResponse;
        put_access_key(PutAccessKeyRequest) -> WriteCertificateResponse;
        remove_access_key(RemoveAccessKeyRequest) -> WriteCertificateResponse;
        list_access_keys(ListAccessKeysRequest) -> ListAccessKeysResponse;
        create_backup(CreateBackupRequest) -> CreateBackupResponse;
        restore_backup(RestoreBackupRequest) -> RestoreBackupResponse;
        take_over(TakeOverRequest) -> TakeOverResponse;
        list_sources(ListSourcesRequest) -> ListSourcesResponse;
        confirm_endpoints(ConfirmEndpointsRequest) -> ConfirmEndpointsResponse;
        publish_found(PublishFoundRequest) -> PublishFoundResponse;
        share_counts(ShareCountsRequest) -> ShareCountsResponse;
        list_overrides(ListOverridesRequest) -> ListOverridesResponse;
        block_networks(BlockNetworksRequest) -> WriteBlocksResponse;
        block_user_agent(BlockUserAgentRequest) -> WriteBlocksResponse;
        unblock_user_agent(UnblockUserAgentRequest) -> WriteBlocksResponse;
        unblock_networks(UnblockNetworksRequest) -> WriteBlocksResponse;
        list_blocks(ListBlocksRequest) -> ListBlocksResponse;
        leave_fleet(LeaveFleetRequest) -> WriteOverrideResponse;
        accept_leave(AcceptLeaveRequest) -> WriteOverrideResponse;
        follow_fleet(FollowFleetRequest) -> FollowFleetResponse;
        plan_part(PlanPartRequest) -> PlanSpecResponse;
        apply_part(ApplyPartRequest) -> WriteSpecResponse;
        plan_parts(PlanPartsRequest) -> PlanSpecResponse;
        apply_parts(ApplyPartsRequest) -> WriteSpecResponse;
        remove_part(RemovePartRequest) -> WriteSpecResponse;
        rollback_part(RollbackPartRequest) -> WriteSpecResponse;
        list_parts(ListPartsRequest) -> ListPartsResponse;
        start_rollout(StartRolloutRequest) -> StartRolloutResponse;
        get_rollout(GetRolloutRequest) -> GetRolloutResponse;
        get_change_outcome(GetChangeOutcomeRequest) -> ChangeOutcome;
        promote_rollout(PromoteRolloutRequest) -> WriteSpecResponse;
        pause_rollout(PauseRolloutRequest) -> WriteOverrideResponse;
        resume_rollout(ResumeRolloutRequest) -> WriteOverrideResponse;
        abort_rollout(AbortRolloutRequest) -> WriteOverrideResponse;
        get_own_configuration(GetOwnConfigurationRequest) -> GetOwnConfigurationResponse;
        reload_node(ReloadNodeRequest) -> ReloadNodeResponse;
        list_dns(ListDnsRequest) -> ListDnsResponse;
        plan_dns(PlanDnsRequest) -> PlanDnsResponse;
        adopt_dns(AdoptDnsRequest) -> AdoptDnsResponse;
        release_dns(ReleaseDnsRequest) -> ReleaseDnsResponse;
        get_trace(GetTraceRequest) -> GetTraceResponse;
        list_events(ListEventsRequest) -> ListEventsResponse;
        list_audit(ListAuditRequest) -> ListAuditResponse;
        publish_revocations(PublishRevocationsRequest) -> PublishRevocationsResponse;
        get_revocations(GetRevocationsRequest) -> GetRevocationsResponse;
        create_join_token(CreateJoinTokenRequest) -> CreateJoinTokenResponse;
        list_join_tokens(ListJoinTokensRequest) -> ListJoinTokensResponse;
        remove_join_token(RemoveJoinTokenRequest) -> RemoveJoinTokenResponse;
        put_issuer(PutIssuerRequest) -> WriteCertificateResponse;
        renew_certificate(RenewCertificateRequest) -> RenewCertificateResponse;
        certify_person(CertifyPersonRequest) -> CertifyPersonResponse;
        revoke_person(RevokePersonRequest) -> PublishRevocationsResponse;
        list_admissions(ListAdmissionsRequest) -> ListAdmissionsResponse;
        fetch_admissions(FetchAdmissionsRequest) -> ListAdmissionsResponse;
        create_login(CreateLoginRequest) -> CreateLoginResponse;
    }
    overrides: {
        drain_node(DrainNodeRequest): drain;
        undrain_node(UndrainNodeRequest): undrain;
        set_server_state(SetServerStateRequest): state;
        set_server_weight(SetServerWeightRequest): weight;
        set_maintenance(SetMaintenanceRequest): maintenance;
        forget_node(ForgetNodeRequest): forget;
        dismiss_conflict(DismissConflictRequest): dismiss;
    }
}

pub(crate) fn shared() -> Arc<StubAgent> {
    Arc::new(StubAgent)
}
