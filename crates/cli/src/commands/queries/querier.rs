//! Runs checks and queries against a fleet's agents or against standalone HAProxies.

use hafleet_api::query::{self, QueryOptions};
use hafleet_api::v1;
use hafleet_api::v1::query_client::QueryClient;
use hafleet_query::{Check, CheckResult, Evaluation, Expression, InvalidResponseError};
use jiff::Timestamp;
use tonic::transport::Channel;

use super::args::DataSourceArgs;
use super::standalone;
use crate::client::{Client, into_message};
use crate::failure::{Exit, Failure};
use crate::options::Target;

pub(crate) enum Querier {
    /// Sends requests to any agent, which queries the whole fleet.
    Fleet {
        client: Box<Client>,
        query: Box<QueryClient<Channel>>,
        options: QueryOptions,
    },
    /// Reads the statistics of standalone HAProxies and evaluates them locally.
    Standalone(Box<DataSourceArgs>),
}

impl Querier {
    /// Connects to the fleet, unless `--stats` names standalone HAProxies.
    pub(super) async fn new(args: &DataSourceArgs, target: &Target) -> Result<Self, Failure> {
        // `StatsArg` stores its parse error instead of passing it to clap, so report any such error here.
        for stats_arg in &args.stats {
            stats_arg.source()?;
        }
        if !args.stats.is_empty() {
            return Ok(Self::Standalone(Box::new(args.clone())));
        }
        let options = QueryOptions {
            allow_missing: args.allow_missing,
            node_timeout: args.node_timeout,
            max_age: args.max_age,
        };
        Self::connect(options, target).await
    }

    pub(crate) async fn connect(options: QueryOptions, target: &Target) -> Result<Self, Failure> {
        Ok(Self::from_client(Client::connect(target).await?, options))
    }

    pub(crate) fn from_client(client: Client, options: QueryOptions) -> Self {
        Self::Fleet {
            query: Box::new(query::client(client.channel.clone())),
            client: Box::new(client),
            options,
        }
    }

    pub(crate) async fn check(&mut self, check: &Check) -> Result<CheckResult, Failure> {
        match self {
            Self::Fleet {
                client,
                query,
                options,
            } => {
                let request = client.request(v1::CheckRequest {
                    check: Some(check.clone()),
                    // The protobuf API calls the query options `terms`.
                    terms: Some((*options).into()),
                });
                into_message(query.check(request).await)
            }
            Self::Standalone(args) => {
                standalone::ensure_supported(check)?;
                // Without agents, the CLI runs the map-reduce itself: `collect` gets a partial result from each
                // HAProxy, and `answer` combines those results.
                let responses =
                    standalone::collect(&check.partial_result_request(Timestamp::now()), args)
                        .await;
                Ok(check.answer(&responses, args.allow_missing))
            }
        }
    }

    pub(crate) async fn evaluate(
        &mut self,
        expression: &Expression,
    ) -> Result<Evaluation, Failure> {
        match self {
            Self::Fleet {
                client,
                query,
                options,
            } => {
                let request = client.request(v1::EvaluateRequest {
                    expression: expression.source().to_owned(),
                    terms: Some((*options).into()),
                    parts_only: false,
                });
                let evaluation = into_message(query.evaluate(request).await)?;
                let evaluation = Evaluation::try_from(evaluation);
                evaluation.map_err(|error: InvalidResponseError| Failure::new(Exit::Failed, error))
            }
            Self::Standalone(args) => {
                let responses =
                    standalone::collect(&expression.partial_result_request(), args).await;
                Ok(expression.answer(&responses, args.allow_missing))
            }
        }
    }
}
