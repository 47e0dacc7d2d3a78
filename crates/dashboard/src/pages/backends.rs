//! One backend as every load balancer sees it, and what can be done to its servers.

use std::collections::BTreeMap;
use std::fmt::Write as _;

use hafleet_api::v1::{self, ServerState};
use hafleet_identity::Role;
use maud::{Markup, html};

use super::matrix::{Cell, Matrix, Row, State};
use crate::fields::{Fields, encoded};
use crate::fleet::{Refused, Seen};
use crate::page::{Parts, View, lasting};
use crate::words;

/// Most rows of a folded table.
const MAX_ROWS: usize = 60;
/// So many backends stand beside each other; of more, those that need somebody do, and the others are found by their names.
const FEW: usize = 12;

/// Of each backend how many servers are up on the load balancer that has the fewest, and on that with the most, and all.
type Backends = BTreeMap<String, (usize, usize, usize)>;

pub(crate) async fn page(view: &View<'_>, parts: &mut Parts) -> Result<(String, Markup), Refused> {
    let seen = view.seen;
    let backends = backends(seen);
    let name = view.query.text("name").to_owned();
    if name.is_empty() {
        let (words, hint) = match backends.is_empty() {
            true => (
                "No reachable load balancer has a backend",
                html! { a href="spec" { "Write a spec" } " that defines backends" },
            ),
            false => (
                "Backends are now available",
                html! { a href="backends" { "Show them" } },
            ),
        };
        let summary = parts.live("summary", super::title(words, &[hint]));
        return Ok(("Backends".to_owned(), summary));
    }
    let lbs = seen.status.nodes.iter().filter(|node| !node.witness);
    let matrix = Matrix::new(
        &name,
        lbs.map(|node| node.id.clone()).collect(),
        &seen.overview,
    );
    let list = |mut admin: v1::admin_client::AdminClient<_>| async move {
        admin.list_overrides(v1::ListOverridesRequest {}).await
    };
    let by_hand = view.session.fleet.ask(list).await?.servers;
    let by_hand: ByHand = by_hand
        .into_iter()
        .filter(|item| item.backend == name)
        .filter_map(|item| Some((item.server.clone(), told(&item)?)))
        .collect();
    let verdict = match backends.contains_key(&name) {
        true => verdict(&name, &matrix),
        false => format!("No reachable load balancer has the backend {name}"),
    };
    let find = view.query.all("find").next();
    let body = html! {
        div.finder {
            @if backends.len() > FEW { (finder(&name, find, backends.len())) }
            (parts.live("picker", picker(&backends, &name, find)))
        }
        (parts.live("summary", super::title(&verdict, &[])))
        form.panel.servers method="post" action="do/servers" {
            input type="hidden" name="backend" value=(name);
            section.scroll tabindex="0" aria-label="Servers by load balancer" {
                table.matrix {
                    (parts.live("heads", heads(&matrix)))
                    (parts.live("rows", rows(&matrix, &by_hand, view.may(Role::Operator))))
                }
            }
            @if view.may(Role::Operator) { (change(&matrix)) }
        }
    };
    Ok((name, body))
}

/// What people asked of servers, by their names.
type ByHand = BTreeMap<String, String>;

/// What somebody did to a server, until when and why.
fn told(item: &v1::ServerOverride) -> Option<String> {
    let by = item.provenance.as_ref()?;
    let what = match (item.state(), item.weight) {
        (ServerState::Drain, _) => "drained".to_owned(),
        (ServerState::Maint, _) => "in maintenance".to_owned(),
        (_, Some(weight)) => format!("weight {weight}"),
        _ => return None,
    };
    let until = by.until.as_ref();
    let until = until.map(|until| format!(" until {}", words::time(Some(until))));
    let comment = match by.comment.as_str() {
        "" => String::new(),
        comment => format!(": {comment}"),
    };
    Some(format!(
        "{what} by {}{}{comment}",
        by.author,
        until.unwrap_or_default()
    ))
}

/// What people asked of the row's server, or else what its checks said.
fn said<'r>(row: &'r Row, by_hand: &'r ByHand) -> &'r str {
    let asked = row.servers.first().and_then(|server| by_hand.get(server));
    asked.unwrap_or(&row.words)
}

fn backends(seen: &Seen) -> Backends {
    let mut found = Backends::new();
    for node in &seen.overview.nodes {
        let mut own: BTreeMap<&str, (usize, usize)> = BTreeMap::new();
        for backend in &node.backends {
            own.entry(&backend.name).or_default();
        }
        for server in &node.servers {
            let (up, all) = own.entry(&server.backend).or_default();
            *up += usize::from(server.status == "UP" || server.status == "no check");
            *all += 1;
        }
        for (name, (up, all)) in own {
            let known = found.entry(name.to_owned()).or_insert((up, up, all));
            *known = (known.0.min(up), known.1.max(up), known.2.max(all));
        }
    }
    found
}

/// The backends whose names have `part` in them, those first that need somebody most.
fn found<'b>(backends: &'b Backends, part: &str) -> Vec<(&'b String, &'b (usize, usize, usize))> {
    let found = backends.iter().filter(|(name, _)| name.contains(part));
    let mut found: Vec<_> = found.collect();
    found.sort_by_key(|(_, (least, _, total))| (least * 1000).checked_div(*total).unwrap_or(1000));
    found
}

/// Where a browser goes that asks for no backend, or for one by a part of its name. A page's address says which one it is about:
/// what comes anew, and its forms, are about no other.
pub(crate) fn lead_on(seen: &Seen, query: &Fields) -> Option<String> {
    let (name, find) = (query.text("name"), query.text("find"));
    let backends = backends(seen);
    let found = found(&backends, find);
    if let ([(only, _)], false) = (found.as_slice(), find.is_empty()) {
        return Some(format!("backends?name={}", encoded(only)));
    }
    let (worst, _) = found.first().filter(|_| name.is_empty())?;
    let others = ["find", "done"].into_iter().flat_map(|field| {
        let values = query.all(field);
        values.map(move |value| format!("&{field}={}", encoded(value)))
    });
    let others: String = others.collect();
    Some(format!("backends?name={}{others}", encoded(worst)))
}

fn finder(name: &str, find: Option<&str>, all: usize) -> Markup {
    html! {
        form.fields role="search" action="backends" {
            input type="hidden" name="name" value=(name);
            input type="search" name="find" value=(find.unwrap_or_default()) placeholder="Backend name" aria-label="Find a backend";
            button { "Find" }
            span.quiet { "of " (all) " backends" }
        }
    }
}

/// The backends to choose from: all, or those that `find` finds, or else `chosen` and those that need somebody.
fn picker(backends: &Backends, chosen: &str, find: Option<&str>) -> Markup {
    let mut shown = found(backends, find.unwrap_or_default());
    if find.is_none() && shown.len() > FEW {
        let (own, others): (Vec<_>, Vec<_>) =
            shown.into_iter().partition(|(name, _)| *name == chosen);
        let needing = others
            .into_iter()
            .filter(|(_, (least, _, total))| least < total);
        shown = own.into_iter().chain(needing.take(FEW - 1)).collect();
    }
    html! {
        nav.picker #picker aria-label="Backends" {
            @if shown.is_empty() { p.quiet { "No matching backends." } }
            @for (name, (least, most, total)) in shown {
                a.is-bad[*least == 0 && *total > 0].is-warn[*least > 0 && least < total]
                    href={ "backends?name=" (encoded(name)) } aria-current=[(name == chosen).then_some("true")] {
                    (name) " " small { @if least == most { (least) } @else { (least) " to " (most) } " of " (total) }
                }
            }
        }
    }
}

/// The answer to what somebody wants to know first.
fn verdict(name: &str, matrix: &Matrix) -> String {
    let odd = matrix.rows.iter().filter(|row| row.is_odd());
    let mut columns: BTreeMap<usize, usize> = BTreeMap::new();
    for row in odd {
        for (at, cell) in row.cells.iter().enumerate() {
            if cell.state == State::Odd {
                *columns.entry(at).or_default() += row.servers.len();
            }
        }
    }
    let up = matrix
        .rows
        .iter()
        .filter(|row| row.is_up())
        .map(|row| row.servers.len())
        .sum::<usize>();
    match columns.iter().collect::<Vec<_>>().as_slice() {
        [] if matrix.servers == 0 => format!("{name} has no servers"),
        [] => {
            let servers = words::some(matrix.servers, "server");
            let answering = matrix.answering().count();
            let who = match matrix.lbs.len() == answering {
                true => "and all load balancers agree".to_owned(),
                false => format!("according to {answering} of {} load balancers", matrix.lbs.len()),
            };
            format!("{name}: {up} of {servers} up, {who}")
        }
        [(at, count)] => {
            let lb = matrix.lbs.get(**at).map(String::as_str).unwrap_or_default();
            format!(
                "{name}: only {lb} reports {} DOWN",
                words::some(**count, "server")
            )
        }
        some => format!(
            "{name}: {} report servers DOWN that are UP elsewhere",
            words::some(some.len(), "load balancer")
        ),
    }
}

fn heads(matrix: &Matrix) -> Markup {
    let answering: Vec<_> = matrix.answering().collect();
    html! {
        thead #heads {
            tr {
                th scope="col" { "Servers" }
                @if matrix.is_folded { th.places scope="col" { (words::some(matrix.lbs.len(), "load balancer")) } th scope="col" { "Details" } }
                @else {
                    @for (at, lb) in matrix.lbs.iter().enumerate() {
                        th.cell scope="col" {
                            (lb) br;
                            @if answering.contains(&at) { b { (matrix.up_on(at)) } small { " up" } } @else { "unreachable" }
                        }
                    }
                }
                th.num scope="col" { "Sessions" } th.num scope="col" { "Queue" } th.num scope="col" { "Weight" }
                @if !matrix.is_folded { th scope="col" { "Last check" } }
            }
        }
    }
}

fn rows(matrix: &Matrix, by_hand: &ByHand, may_change: bool) -> Markup {
    let least = matrix.least();
    html! {
        tbody #rows {
            @for row in matrix.rows.iter().take(MAX_ROWS) {
                tr {
                    th scope="row" { (chooser(row, least, may_change)) }
                    @if matrix.is_folded {
                        td.places { (strip(row)) }
                        td.words { (in_words(matrix, row)) }
                    } @else {
                        @for cell in &row.cells { (drawn(cell)) }
                    }
                    td.num { (words::count(row.sessions)) }
                    td.num { @if row.queue > 0 { b { (words::count(row.queue)) } } @else { "0" } }
                    td.num { (row.weight) }
                    @if !matrix.is_folded { td.words.quiet[row.group() == 3] { (said(row, by_hand)) } }
                }
            }
            @if let Some(more) = matrix.rows.get(MAX_ROWS..).filter(|more| !more.is_empty()) {
                tr { th colspan="99" { (more.len()) " more rows" } }
            }
        }
    }
}

/// The names of a row's servers, with a box that chooses all of them. The style sheet counts servers by the boxes.
fn chooser(row: &Row, least: Option<usize>, may_change: bool) -> Markup {
    let names = words::names(row.servers.iter().map(String::as_str));
    let is_up = row.is_up();
    let has_least = least.is_none_or(|at| {
        row.cells
            .get(at)
            .is_some_and(|cell| cell.state == State::Up)
    });
    html! {
        @if may_change {
            label {
                input.up[is_up].least[is_up && has_least] type="checkbox" name="server" value=(row.servers.join(","));
                (names)
            }
        } @else { (names) }
    }
}

fn drawn(cell: &Cell) -> Markup {
    match cell.state {
        State::Up => html! { td.cell { small { (cell.word) } (cell.sessions) } },
        State::Going => html! { td.cell.going { small { (cell.word) } (cell.sessions) } },
        State::Odd => html! { td.cell.down.odd { (cell.word) } },
        State::Down => html! { td.cell.down { (cell.word) } },
        State::Hand => html! { td.cell.hand { (cell.word) } },
        State::Absent | State::Away => html! { td.cell.away { (cell.word) } },
    }
}

/// A place for each load balancer: its height shows the state, and its colour repeats it.
fn strip(row: &Row) -> Markup {
    let path = |wanted: State, shape: &str| {
        let mut path = String::new();
        for (at, _) in row
            .cells
            .iter()
            .enumerate()
            .filter(|(_, cell)| cell.state == wanted)
        {
            // Writing to memory does not fail.
            let _ = write!(path, "M{at}.06 {shape}");
        }
        path
    };
    let states = [
        ("up", path(State::Up, ".9h.88")),
        ("odd", path(State::Odd, "0h.88V1h-.88z")),
        ("all", path(State::Down, "0h.88V1h-.88z")),
        ("going", path(State::Going, ".5h.88V1h-.88z")),
        ("hand", path(State::Hand, ".36h.88v.28h-.88z")),
    ];
    html! {
        svg.strip viewBox={ "0 0 " (row.cells.len()) " 1" } preserveAspectRatio="none" aria-hidden="true" {
            @for (class, path) in states.iter().filter(|(_, path)| !path.is_empty()) { path class=(class) d=(path) {} }
        }
    }
}

fn in_words(matrix: &Matrix, row: &Row) -> Markup {
    let mut said: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
    for (lb, cell) in matrix.lbs.iter().zip(&row.cells) {
        if ![State::Up, State::Away].contains(&cell.state) {
            said.entry(&cell.word).or_default().push(lb);
        }
    }
    let answering = matrix.answering().count();
    html! {
        @if said.is_empty() { span.quiet { "UP on all" } }
        @for (at, (word, lbs)) in said.iter().enumerate() {
            @if at > 0 { ", " }
            b { (word) " on " @if lbs.len() == answering { "all" } @else { (words::names(lbs.iter().copied())) } }
        }
        @if !row.words.is_empty() && !said.is_empty() { ": " (row.words) }
    }
}

/// The change asks once, here: what, for how long, why, and what would be left.
fn change(matrix: &Matrix) -> Markup {
    html! {
        fieldset.change {
            legend.skip { "Change selected servers" }
            div.ways {
                label { input type="radio" name="do" value="drain" checked; " Drain " small { "No new connections, except sticky sessions" } }
                label { input type="radio" name="do" value="maint"; " Maintenance " small { "No traffic and no health checks" } }
                div { label { input type="radio" name="do" value="weight"; " Weight" } " "
                    input type="number" name="weight" min="0" max="256" value="100" aria-label="Weight, 0 to 256"; }
                label { input type="radio" name="do" value="ready"; " Ready " small { "Ends drain or maintenance" } }
            }
            div.fields {
                (lasting())
                label.grow { "Comment " input name="comment" placeholder="Reason (visible to other users)"; }
                @if !matrix.is_folded { span.remains { b.left {} " of " (matrix.servers) " servers would remain up" } }
                button.do { "Change selected servers" }
            }
        }
    }
}
