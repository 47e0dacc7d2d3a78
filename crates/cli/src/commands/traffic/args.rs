//! Arguments of `hafleet tail` and `hafleet top clients|paths|hosts|user-agents`.

use std::time::Duration;

use clap::{Args, Subcommand};
use hafleet_api::v1;

use crate::options::duration;

/// Options that select the requests.
#[derive(Debug, Args)]
pub(crate) struct WatchArgs {
    /// Only this host, or all subdomains with *.example.com
    #[arg(long, value_name = "NAME")]
    host: Option<String>,
    /// Only paths that start with this prefix
    #[arg(long, value_name = "PREFIX")]
    path: Option<String>,
    /// Only this client address or CIDR
    #[arg(long, value_name = "NETWORK")]
    client: Option<String>,
    /// Only requests routed to this backend
    #[arg(long, value_name = "NAME")]
    pub(super) backend: Option<String>,
    /// Only requests sent to this server, as NAME or BACKEND/NAME
    #[arg(long, value_name = "NAME")]
    pub(super) server: Option<String>,
    /// Only these nodes
    #[arg(long, value_delimiter = ',', value_name = "ID")]
    node: Vec<String>,
    /// Only these status codes or classes, such as 429,5xx
    #[arg(long, value_delimiter = ',', value_name = "STATUS")]
    status: Vec<String>,
    /// Only requests whose response headers took at least this long
    #[arg(long, value_parser = duration, value_name = "DURATION")]
    slower: Option<Duration>,
    /// Disable sampling. On a busy node, this reduces throughput
    #[arg(long)]
    all: bool,
    /// Exit after this time
    #[arg(long = "for", value_parser = duration, value_name = "DURATION")]
    pub(super) duration: Option<Duration>,
}

impl WatchArgs {
    pub(super) fn to_request(&self) -> v1::WatchTrafficRequest {
        let text = |option: &Option<String>| option.clone().unwrap_or_default();
        v1::WatchTrafficRequest {
            filter: Some(v1::TrafficFilter {
                host: text(&self.host),
                path_prefix: text(&self.path),
                client: text(&self.client),
                backend: text(&self.backend),
                server: text(&self.server),
                statuses: self.status.clone(),
                min_duration: self.slower.map(Into::into),
            }),
            node_ids: self.node.clone(),
            unsampled: self.all,
            ..v1::WatchTrafficRequest::default()
        }
    }
}

/// Options of `tail`.
#[derive(Debug, Args)]
pub(crate) struct TailArgs {
    #[command(flatten)]
    pub(super) watch: WatchArgs,
    /// Print at most this many requests per second, and count the rest
    #[arg(long, default_value = "100", value_parser = clap::value_parser!(u32).range(1..), value_name = "N")]
    pub(super) max_rate: u32,
    /// Exit after this many requests. With --since, show the latest N (100 by default, at most 5000)
    #[arg(long, value_parser = clap::value_parser!(u64).range(1..), value_name = "N")]
    pub(super) count: Option<u64>,
    /// Show the requests that failed with 5xx in this period, up to a day, and exit
    #[arg(long, value_parser = duration, value_name = "DURATION", conflicts_with_all = ["all", "duration", "max_rate"])]
    pub(super) since: Option<Duration>,
    /// With --since, only the request with this ID
    #[arg(long, value_name = "ID", requires = "since")]
    pub(super) request_id: Option<String>,
}

/// The subcommands of `top`.
#[derive(Debug, Subcommand)]
pub(crate) enum RankingCommand {
    /// Rank client addresses by their requests in the last minute
    Clients(RankingArgs),
    /// Rank paths by their requests in the last minute
    Paths(RankingArgs),
    /// Rank hosts by their requests in the last minute
    Hosts(RankingArgs),
    /// Rank user agents by their requests in the last minute
    UserAgents(RankingArgs),
}

/// Options of a ranking.
#[derive(Debug, Args)]
pub(crate) struct RankingArgs {
    #[command(flatten)]
    pub(super) watch: WatchArgs,
    /// Number of rows, at most 200
    #[arg(long, default_value = "20", value_parser = clap::value_parser!(u32).range(1..=200), value_name = "N")]
    pub(super) limit: u32,
}
