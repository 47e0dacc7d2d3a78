//! The `Query` service, which runs checks and expressions across the fleet. A [`QueryHandler`] executes the validated
//! requests.

pub mod convert;

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use hafleet_identity::{Caller, Identity};
use hafleet_query::{
    Check, CheckResult, Evaluation, Expression, GatheredResults, PartialResult,
    PartialResultRequest,
};
use tonic::body::Body;
use tonic::client::GrpcService;
use tonic::codegen::StdError;
use tonic::service::interceptor::InterceptedService;
use tonic::{Request, Response, Status};

use crate::call::caller;
use crate::service::{GateInterceptor, MAX_MESSAGE_BYTES, RequiresGate, require_gate};
use crate::v1::query_client::QueryClient;
use crate::v1::query_server::{Query, QueryServer};
use crate::{Failure, v1};

/// The completeness and freshness that a query requires. Protobuf requests carry these options in their `terms` field.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct QueryOptions {
    /// The number of nodes that may be missing from the result.
    pub allow_missing: u32,
    /// The time to wait for each node.
    pub node_timeout: Duration,
    /// The maximum age of a node's data.
    pub max_age: Duration,
}

impl Default for QueryOptions {
    fn default() -> Self {
        Self {
            allow_missing: 0,
            node_timeout: Duration::from_secs(5),
            max_age: Duration::from_secs(10),
        }
    }
}

/// The query operations that the agent implements.
#[async_trait]
pub trait QueryHandler: Send + Sync + 'static {
    /// Runs a check across all known nodes on behalf of `caller`.
    async fn check(&self, check: Check, options: QueryOptions, caller: &Caller) -> CheckResult;

    /// Evaluates an expression across all known nodes on behalf of `caller`.
    ///
    /// # Errors
    /// Fails if the evaluation could not be started.
    async fn evaluate(
        &self,
        expression: Expression,
        options: QueryOptions,
        caller: &Identity,
    ) -> Result<Evaluation, Failure>;

    /// Requests a partial result from every known node concurrently, including this node.
    async fn gather(
        &self,
        request: &PartialResultRequest,
        options: QueryOptions,
    ) -> GatheredResults;

    /// Collects this node's contribution to a query.
    async fn partial_result(
        &self,
        partial_result_request: PartialResultRequest,
    ) -> Result<PartialResult, Failure>;
}

/// Creates a `Query` client with the same message size limits as the server.
pub fn client<S>(channel: S) -> QueryClient<S>
where
    S: GrpcService<Body, Error: Into<StdError>>,
    S::ResponseBody:
        tonic::codegen::Body<Data = Bytes, Error: Into<StdError> + Send> + Send + 'static,
{
    QueryClient::new(channel)
        .max_decoding_message_size(MAX_MESSAGE_BYTES)
        .max_encoding_message_size(MAX_MESSAGE_BYTES)
}

/// The gRPC adapter for a [`QueryHandler`].
pub struct QueryService {
    handler: Arc<dyn QueryHandler>,
}

impl QueryService {
    /// Creates the server. It rejects requests that have not passed a [`crate::Gate`].
    pub fn server(handler: Arc<dyn QueryHandler>) -> RequiresGate<QueryServer<Self>> {
        let server = QueryServer::new(Self { handler })
            .max_decoding_message_size(MAX_MESSAGE_BYTES)
            .max_encoding_message_size(MAX_MESSAGE_BYTES);
        InterceptedService::new(server, require_gate as GateInterceptor)
    }
}

#[expect(
    clippy::disallowed_methods,
    reason = "the sizes of the expression and of the result are bounded"
)]
async fn run_blocking<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<T, Failure> {
    let result = tokio::task::spawn_blocking(work).await;
    result.map_err(|error| Failure::Internal(error.to_string()))
}

#[tonic::async_trait]
impl Query for QueryService {
    async fn check(
        &self,
        request: Request<v1::CheckRequest>,
    ) -> Result<Response<v1::CheckAnswer>, Status> {
        let caller = caller(&request)?.clone();
        let request = request.into_inner();
        let options = convert::parse_options(request.terms)?;
        let check = convert::validate_check(request.check)?;
        let result = self.handler.check(check, options, &caller).await;
        Ok(Response::new(result))
    }

    async fn evaluate(
        &self,
        request: Request<v1::EvaluateRequest>,
    ) -> Result<Response<v1::EvaluateAnswer>, Status> {
        let caller = caller(&request)?.identity.clone();
        let request = request.into_inner();
        let options = convert::parse_options(request.terms)?;
        let expression = run_blocking(move || Expression::compile(&request.expression)).await?;
        let expression = expression.map_err(|error| Failure::InvalidArgument {
            field: "expression",
            problem: error.to_string(),
        })?;
        if request.parts_only {
            let request = expression.partial_result_request();
            let gathered = self.handler.gather(&request, options).await;
            let answer = run_blocking(move || gathered.into_parts(options.allow_missing));
            return Ok(Response::new(answer.await?));
        }
        let evaluation = self.handler.evaluate(expression, options, &caller).await?;
        Ok(Response::new(
            run_blocking(move || evaluation.into()).await?,
        ))
    }

    async fn get_part(
        &self,
        request: Request<v1::GetPartRequest>,
    ) -> Result<Response<v1::NodePart>, Status> {
        let partial_result_request = convert::parse_partial_result_request(request.into_inner())?;
        let partial = self.handler.partial_result(partial_result_request).await?;
        Ok(Response::new(partial.into()))
    }
}
