//! Runs checks and queries against a fleet's agents or against standalone HAProxies.

use hafleet_api::query::{self, Terms};
use hafleet_api::v1;
use hafleet_api::v1::query_client::QueryClient;
use hafleet_query::{Answer, BadAnswer, Check, Evaluation, Expression};
use jiff::Timestamp;
use tonic::transport::Channel;

use super::args::QuestionArgs;
use super::plain;
use crate::client::{Client, answer};
use crate::failure::{Exit, Failure};
use crate::options::Target;

/// A client for checks and queries.
pub(crate) enum Asker {
    /// Sends requests to any agent, which queries the whole fleet.
    Fleet {
        client: Box<Client>,
        query: Box<QueryClient<Channel>>,
        terms: Terms,
    },
    /// Reads the statistics of standalone HAProxies and evaluates them locally.
    Plain(Box<QuestionArgs>),
}

impl Asker {
    /// Connects to the fleet, unless `--stats` names standalone HAProxies.
    pub(super) async fn new(args: &QuestionArgs, target: &Target) -> Result<Self, Failure> {
        for stats_arg in &args.stats {
            stats_arg.source()?;
        }
        if !args.stats.is_empty() {
            return Ok(Self::Plain(Box::new(args.clone())));
        }
        let options = Terms {
            allow_missing: args.allow_missing,
            node_timeout: args.node_timeout,
            max_age: args.max_age,
        };
        Self::of_fleet(options, target).await
    }

    pub(crate) async fn of_fleet(options: Terms, target: &Target) -> Result<Self, Failure> {
        Ok(Self::by(Client::connect(target).await?, options))
    }

    /// Wraps an existing connection.
    pub(crate) fn by(client: Client, options: Terms) -> Self {
        Self::Fleet {
            query: Box::new(query::client(client.channel.clone())),
            client: Box::new(client),
            terms: options,
        }
    }

    /// Runs `check` across all load balancers.
    pub(crate) async fn check(&mut self, check: &Check) -> Result<Answer, Failure> {
        match self {
            Self::Fleet {
                client,
                query,
                terms: options,
            } => {
                let request = client.request(v1::CheckRequest {
                    check: Some(check.clone()),
                    terms: Some((*options).into()),
                });
                answer(query.check(request).await)
            }
            Self::Plain(args) => {
                plain::allow(check)?;
                let responses = plain::ask(&check.wanted(Timestamp::now()), args).await;
                Ok(check.answer(&responses, args.allow_missing))
            }
        }
    }

    /// Evaluates `expression` across all load balancers.
    pub(crate) async fn evaluate(
        &mut self,
        expression: &Expression,
    ) -> Result<Evaluation, Failure> {
        match self {
            Self::Fleet {
                client,
                query,
                terms: options,
            } => {
                let request = client.request(v1::EvaluateRequest {
                    expression: expression.source().to_owned(),
                    terms: Some((*options).into()),
                });
                let evaluation = answer(query.evaluate(request).await)?;
                let evaluation = Evaluation::try_from(evaluation);
                evaluation.map_err(|error: BadAnswer| Failure::new(Exit::Failed, error))
            }
            Self::Plain(args) => {
                let responses = plain::ask(&expression.wanted(), args).await;
                Ok(expression.answer(&responses, args.allow_missing))
            }
        }
    }
}
