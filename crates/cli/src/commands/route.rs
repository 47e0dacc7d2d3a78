//! `hafleet route`: traces a request through HAProxy's routing rules.

use std::net::IpAddr;
use std::path::PathBuf;

use clap::Args;
use hafleet_agent::route_message;
use hafleet_api::v1;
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
        false => Some(SpecFile::read(&args.file)?),
    };
    let route = match &file {
        Some(file) if target.endpoint.is_empty() && is_haproxy_installed().await => {
            trace_locally(args, file).await?
        }
        file => trace_via_agent(args, file.as_ref(), target).await?,
    };
    let describe_rule = |rule: &v1::Finding| match &file {
        Some(file) => file.format_diagnostic(&rule.clone().into()),
        None => format_rule(rule),
    };
    printer.print(&route, |route| {
        format_route(&args.url, route, describe_rule)
    })
}

async fn trace_locally(args: &RouteArgs, file: &SpecFile) -> Result<v1::GetRouteResponse, Failure> {
    let test = RouteTest {
        method: args.method.clone(),
        headers: args.header.iter().cloned().collect(),
        from: args.from,
        to: args.to,
        ..RouteTest::for_url(&args.url)
    };
    let errors = test.validate("");
    if !errors.is_empty() {
        return Err(Failure::invalid(Diagnostics(errors)));
    }
    let mut loaded = file.load()?;
    file.inline_files(&mut loaded)?;
    let local = LocalHaproxy::find(file, &loaded, args.node.clone()).await?;
    let routes = local
        .checker()
        .trace_routes(local.dry_run_input(&loaded), &[test])
        .await;
    let routes = routes.map_err(|error| validation_failure(file, &loaded, error))?;
    let route = routes.into_iter().next();
    let route = route.ok_or_else(|| Failure::invalid("HAProxy did not respond"))?;
    let route = route.map_err(Failure::invalid)?;
    Ok(route_message(
        route.with_line_numbers(|diagnostic| loaded.locate(diagnostic)),
    ))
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
    text.push_str(&format!("  frontend {}\n", sanitize_line(&route.frontend)));
    if !route.served && !backend.is_empty() {
        text.push_str(&format!("  backend {backend}\n"));
    }
    for rule in &route.rules {
        text.push_str(&format!("  matched {}\n", describe_rule(rule)));
    }
    // `differences` lists the rules that the trace omitted, such as rate limits.
    for rule in &route.differences {
        text.push_str(&format!("  skipped: {}\n", describe_rule(rule)));
    }
    text
}

fn format_rule(rule: &v1::Finding) -> String {
    let rule = Diagnostic::from(rule.clone());
    let line = rule.line.map(|line| format!(" (line {line})"));
    let location = format!("{}{}", rule.path, line.unwrap_or_default());
    match rule.message.as_str() {
        "" => location,
        message => format!("{location}: {message}"),
    }
}
