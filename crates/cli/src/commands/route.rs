//! `hafleet route`: traces a request through HAProxy's routing rules.
//!
//! A traced route has two lists of rules. `rules` lists the rules that matched. `differences` lists the rules that the
//! trace does not evaluate, such as rate limits. Those rules can change the result for a real client.

use std::net::IpAddr;
use std::path::PathBuf;

use clap::Args;
use hafleet_agent::route_message;
use hafleet_api::v1;
use hafleet_haproxy::dry_run::{DryRunInput, FleetState, RouteOutcome};
use hafleet_model::Blocklist;
use hafleet_model::NodeId;
use hafleet_model::spec::{Diagnostic, Diagnostics, RouteTest};

use super::check::{LocalHaproxy, is_haproxy_installed, validation_failure};
use crate::client::{Client, into_message};
use crate::failure::Failure;
use crate::options::Target;
use crate::print::{Printer, sanitize_line};
use crate::spec_file::SpecFile;

/// Options of `route`.
#[derive(Debug, Args)]
pub(crate) struct RouteArgs {
    /// URL to trace, such as https://shop.example.com/cart, or tcp://db.example.com:5432 for a TCP connection
    #[arg(value_name = "URL")]
    pub url: String,
    /// Use this spec or haproxy.cfg instead of the fleet's spec. Without --endpoint, the local HAProxy is used if installed
    #[arg(long, short, value_name = "FILE")]
    pub file: Vec<PathBuf>,
    /// HTTP method [default: GET]
    #[arg(long, short = 'X', value_name = "METHOD")]
    pub method: Option<String>,
    /// Request header. Can be repeated
    #[arg(long, short = 'H', value_name = "NAME: VALUE", value_parser = parse_header)]
    pub header: Vec<(String, String)>,
    /// Client address [default: 203.0.113.1]
    #[arg(long, value_name = "IP")]
    pub from: Option<IpAddr>,
    /// Destination address, if several frontends listen on the same port
    #[arg(long, value_name = "IP")]
    pub to: Option<IpAddr>,
    /// Use this node's configuration [default: the node you connect to]
    #[arg(long, value_name = "ID")]
    pub node: Option<NodeId>,
}

fn parse_header(text: &str) -> Result<(String, String), String> {
    let (name, value) = text
        .split_once(':')
        .ok_or("expected NAME: VALUE, such as 'X-Version: green'")?;
    Ok((name.trim().to_owned(), value.trim().to_owned()))
}

pub(crate) async fn run(
    args: &RouteArgs,
    target: &Target,
    printer: Printer,
) -> Result<(), Failure> {
    let file = match args.file.is_empty() {
        true => None,
        false => Some(SpecFile::read_complete(&args.file)?),
    };
    let mut route = match &file {
        Some(file) if target.endpoint.is_empty() && is_haproxy_installed().await => {
            trace_locally(args, file).await?
        }
        file => trace_via_agent(args, file.as_ref(), target).await?,
    };
    if let Some(file) = &file {
        use_source_lines(&mut route, file);
    }
    let describe_rule = |rule: &v1::Finding| match &file {
        _ if rule.path.is_empty() => rule.message.clone(),
        Some(file) => file.format_diagnostic(&rule.clone().into()),
        None => format_rule(rule),
    };
    printer.print(&route, |route| {
        let routes = std::iter::once(route).chain(&route.other_protocols);
        routes
            .map(|route| format_route(&args.url, route, describe_rule))
            .collect()
    })
}

/// Makes the line numbers in `route` refer to the user's `file`, if that file is a haproxy.cfg. The CLI wraps a
/// haproxy.cfg in a generated spec for the trace, so the line numbers initially refer to that spec.
fn use_source_lines(route: &mut v1::GetRouteResponse, file: &SpecFile) {
    for rule in route.rules.iter_mut().chain(&mut route.differences) {
        if let Some((_, line, _)) = file.locate_in_haproxy_cfg(&rule.clone().into()) {
            (rule.line, rule.column) = (line as u64, 0);
        }
    }
    for other in &mut route.other_protocols {
        use_source_lines(other, file);
    }
}

async fn trace_locally(args: &RouteArgs, file: &SpecFile) -> Result<v1::GetRouteResponse, Failure> {
    let test = RouteTest {
        method: args.method.clone(),
        headers: args.header.iter().cloned().collect(),
        from: args.from,
        to: args.to,
        ..RouteTest::for_url(&args.url)
    };
    // The request is traced as a routing test. That test has no location in a spec, so the path prefix is empty.
    let errors = test.validate("");
    if !errors.is_empty() {
        return Err(Failure::invalid(Diagnostics(errors)));
    }
    let mut loaded = file.load()?;
    file.inline_files(&mut loaded)?;
    let local = LocalHaproxy::find(file, &loaded, args.node.clone()).await?;
    // Trace as a running fleet would. The fleet's blocklist is not available locally, so use an empty one.
    let input = DryRunInput {
        state: FleetState::Applied {
            blocks: &Blocklist::default(),
        },
        ..local.dry_run_input(&loaded)
    };
    let results = local.checker().trace_routes(input, &[test]).await;
    let mut results = results.map_err(|error| validation_failure(file, &loaded, error))?;
    // There was only one test, so there is only one result. That result has one trace per protocol.
    let result = results.pop().unwrap_or(Ok(Vec::new()));
    let mut traces = result.map_err(Failure::invalid)?;
    // A local trace has no discovered servers, so HAProxy would report their backends as empty. Assume that a server
    // responds if the backend has discovery sources.
    for trace in traces.iter_mut().filter(|trace| trace.is_forwarded) {
        let mut backends_with_sources = loaded
            .spec
            .backends
            .iter()
            .filter(|backend| !backend.sources.is_empty());
        if backends_with_sources.any(|backend| Some(&backend.name) == trace.backend.as_ref()) {
            trace.outcome = RouteOutcome::Server;
        }
    }
    let mut route =
        route_message(traces).ok_or_else(|| Failure::invalid("HAProxy did not respond"))?;
    let is_forwarded_for =
        |(name, _): &(String, String)| name.eq_ignore_ascii_case("x-forwarded-for");
    if args.from.is_some() || args.header.iter().any(is_forwarded_for) {
        // The user chose a client address. That address may be on the fleet's blocklist, which the local trace lacks.
        // `format_route` prints the note after "not evaluated: ".
        let note = "the fleet's blocks; pass --endpoint to include them";
        route.differences.push(Diagnostic::new("", note).into());
    }
    Ok(route)
}

async fn trace_via_agent(
    args: &RouteArgs,
    file: Option<&SpecFile>,
    target: &Target,
) -> Result<v1::GetRouteResponse, Failure> {
    let format_ip = |address: Option<IpAddr>| address.map(|ip| ip.to_string()).unwrap_or_default();
    let mut request = v1::GetRouteRequest {
        url: args.url.clone(),
        node_id: args
            .node
            .as_ref()
            .map(ToString::to_string)
            .unwrap_or_default(),
        method: args.method.clone().unwrap_or_default(),
        headers: args.header.iter().cloned().collect(),
        from: format_ip(args.from),
        to: format_ip(args.to),
        ..v1::GetRouteRequest::default()
    };
    if let Some(file) = file {
        request.files = file.read_referenced_files(&file.load()?)?;
        file.warn_if_parts_are_ignored();
        request.spec.clone_from(&file.text);
    }
    let mut client = Client::connect(target).await?;
    let request = client.request(request);
    into_message(client.admin.get_route(request).await)
}

fn format_route(
    url: &str,
    route: &v1::GetRouteResponse,
    describe_rule: impl Fn(&v1::Finding) -> String,
) -> String {
    let describe_rule = |rule| sanitize_line(describe_rule(rule).trim_end_matches(": "));
    let backend = sanitize_line(&route.backend);
    let location = route.headers.get("location");
    // `served` means that a backend server would respond. Status 0 means that there is no response.
    let outcome = match (route.served, route.status) {
        (true, _) => format!("backend {backend}"),
        (false, 0) => "HAProxy closes the connection".to_owned(),
        (false, status) => match location {
            Some(location) => format!(
                "HAProxy responds with {status} and redirects to {}",
                sanitize_line(location)
            ),
            None => format!("HAProxy responds with {status}"),
        },
    };
    let mut text = format!("{}: {outcome}\n", sanitize_line(url));
    if !route.protocols.is_empty() {
        text.push_str(&format!(
            "  over {}\n",
            sanitize_line(&route.protocols.join(" and "))
        ));
    }
    text.push_str(&format!("  frontend {}\n", sanitize_line(&route.frontend)));
    if !route.served && !backend.is_empty() {
        text.push_str(&format!("  backend {backend}\n"));
    }
    for rule in &route.rules {
        text.push_str(&format!("  matched {}\n", describe_rule(rule)));
    }
    if route.matches_no_route() {
        text.push_str("  no route matches, and the frontend has no default_backend\n");
    }
    for rule in &route.differences {
        text.push_str(&format!("  not evaluated: {}\n", describe_rule(rule)));
    }
    text
}

/// Formats a rule of the fleet's spec. Line numbers refer to the output of `hafleet spec get`.
fn format_rule(rule: &v1::Finding) -> String {
    let (path, message) = (&rule.path, rule.message.as_str());
    // `rule.line` is the rule's line in the spec, or 0 if that is unknown.
    let line = rule.line;
    if line == 0 {
        return format!("{path}: {message}");
    }
    // The spec's `haproxy_cfg` field embeds a haproxy.cfg. The message of a rule from that field starts with
    // "line N: ", where N is the line within the haproxy.cfg.
    if path == "haproxy_cfg"
        && let Some((cfg_line_label, text)) = message.split_once(": ")
    {
        return format!("{cfg_line_label} of {path} (line {line} of the spec): {text}");
    }
    format!("{path} (line {line}): {message}")
}
