//! Tests how server state is carried across a reload, in a *state file* that the new process loads.
//!
//! A `reply` is the old process's output of `show servers state`. Replies and state files have the same format: the
//! two-line header `EMPTY`, followed by one row per server.
use hafleet_model::spec::load;

use super::*;
use crate::fixture::node;
use crate::plan::ServerRef;
use crate::sandbox::Sandbox;

fn rendered(backends: &str) -> RenderedConfig {
    let text = format!("version: 1\nbackends:\n{backends}");
    crate::render::render(&load(&text).unwrap().spec, &node(), &Sandbox::none()).unwrap()
}

const SPEC: &str = "- {name: app, health_check: {type: http, path: /h}, servers: [{name: a, address: 192.0.2.1, port: 80}]}\n";
/// The row of server `app/a`. The address is followed by `srv_op_state` (0, down), the admin state (0), the current and
/// initial weights (both 7), and the seconds since the last state change (99).
const ROW: &str = "3 app 1 a 192.0.2.1 0 0 7 7 99 8 2 0 6 0 0 0 - 80 - 0 0 - - 0";

/// Returns the state file for a reload, given the old process's `reply`. `before` and `after` are the `backends` lists
/// of the old and new specs.
fn carried_state(reply: &str, before: &str, after: &str) -> String {
    let (applied, desired) = (AppliedConfig::new(&rendered(before)), rendered(after));
    let (text, slow_starts) = carry_over(
        reply,
        &applied,
        &desired,
        &SlowStarts::default(),
        |_| false,
        Instant::now(),
    );
    assert!(slow_starts.is_empty());
    text
}

fn is_carried(row: &str, before: &str, after: &str) -> bool {
    let reply = format!("{EMPTY}{row}\n");
    let text = carried_state(&reply, before, after);
    assert!(text.starts_with(EMPTY), "{text}");
    text.len() > EMPTY.len()
}

#[test]
fn unchanged_server_keeps_state_with_desired_weight() {
    let text = carried_state(&format!("{EMPTY}{ROW}\n"), SPEC, SPEC);
    let row = text.lines().nth(2).unwrap();
    // The spec's default weight of 100 replaces the old weight.
    assert_eq!(row, ROW.replace(" 7 7 ", " 100 100 "));
}

#[test]
fn changed_server_loses_its_state() {
    let changes = [
        ("192.0.2.1", "192.0.2.2"),
        ("port: 80", "port: 81"),
        ("port: 80", "port: 80, tls: {verify: false}"),
        ("path: /h", "path: /other"),
        ("type: http, path: /h", "type: http, path: /h, fall: 9"),
        ("name: a,", "name: b,"),
    ];
    for (old, new) in changes {
        assert!(!is_carried(ROW, SPEC, &SPEC.replace(old, new)), "{new}");
    }
    assert!(is_carried(
        ROW,
        SPEC,
        &SPEC.replace("name: app,", "name: app, timeouts: {server: 9s},")
    ));
    // The admin state 1 means forced maintenance.
    let in_maintenance = ROW.replace(" 0 0 7", " 0 1 7");
    assert!(
        !is_carried(&in_maintenance, SPEC, SPEC),
        "a maintenance mode that was set manually is not carried over"
    );
}

#[test]
fn reload_does_not_forgive_a_failed_check() {
    // The server is up, but could not be reached (check status 8).
    let failing = ROW.replace(".1 0 0 ", ".1 2 0 ");
    assert!(!is_carried(&failing, SPEC, SPEC));
    assert!(is_carried(
        &failing.replace(" 99 8 ", " 99 15 "),
        SPEC,
        SPEC
    ));
}

#[test]
fn malformed_reply_carries_no_state() {
    for reply in ["", "2\n", "1\n", "1\n# be_name\napp\n", "garbage"] {
        let text = carried_state(reply, SPEC, SPEC);
        assert!(
            text.lines().count() <= 2 && text.starts_with("1\n# "),
            "{text}"
        );
    }
}

#[test]
fn slow_start_continues_as_weight_ramp() {
    let spec = SPEC.replace("path: /h", "path: /h, slow_start: 200s");
    let (applied, desired) = (AppliedConfig::new(&rendered(&spec)), rendered(&spec));
    // The server is 50 s into a slow start of 200 s (`srv_op_state` 1). The agent continues the slow start by raising
    // the weight itself. The new row therefore shows the server as running (`srv_op_state` 2), with weight 25 of 100.
    let row = ROW.replace(".1 0 0 7 7 99 8", ".1 1 0 100 100 50 15");
    let reply = format!("{EMPTY}{row}\n");
    let now = Instant::now();
    let (text, slow_starts) = carry_over(
        &reply,
        &applied,
        &desired,
        &SlowStarts::default(),
        |_| false,
        now,
    );
    assert!(text.contains(" 192.0.2.1 2 0 25 100 50 "), "{text}");
    // A second reload follows 50 s later. HAProxy reports only 1 s since the last state change, but the agent
    // remembers when the slow start began. Half of the 200 s have passed, so the weight is 50.
    let later = now + Duration::from_secs(50);
    let reply = text.replace(" 50 15 ", " 1 15 ");
    let (text, mut slow_starts) =
        carry_over(&reply, &applied, &desired, &slow_starts, |_| false, later);
    assert!(text.contains(" 192.0.2.1 2 0 50 100 1 "), "{text}");
    let weights = slow_starts.advance(later + Duration::from_secs(100));
    assert_eq!(weights, [(ServerRef::new("app", "a"), 100)]);
    assert!(slow_starts.is_empty());
}

proptest::proptest! {
    #[test]
    fn arbitrary_reply_yields_valid_state_file(
        head in "1?\n?(# be_id be_name srv_id srv_name srv_addr srv_op_state srv_admin_state srv_uweight)?",
        rows in "(\n[0-9a-z .:-]{0,40}|\n3 app 1 a 192.0.2.1 [0-9 -]{0,60}){0,5}",
        time in proptest::num::u64::ANY,
    ) {
        let slow = SPEC.replace("path: /h", "path: /h, slow_start: 1m");
        let (applied, desired) = (AppliedConfig::new(&rendered(&slow)), rendered(&slow));
        let starting = ROW.replace("192.0.2.1 0 0", "192.0.2.1 1 0").replace(" 99 ", &format!(" {time} "));
        for reply in [format!("{head}{rows}"), format!("{EMPTY}{ROW}{rows}"), format!("{EMPTY}{starting}")] {
            let (carried, _) = carry_over(&reply, &applied, &desired, &SlowStarts::default(), |_| false, Instant::now());
            proptest::prop_assert!(carried.starts_with("1\n# "), "{}", carried);
            for row in carried.lines().skip(2) {
                let backend_and_name: Vec<_> = row.split(' ').skip(1).step_by(2).take(2).collect();
                let is_configured = backend_and_name == ["app", "a"];
                proptest::prop_assert!(is_configured || reply.lines().any(|line| line == row), "{}", row);
            }
        }
    }
}

#[test]
fn stored_address_of_a_host_name_is_updated_from_dns() {
    let named_row = ROW.replace(" - 80 -", " db.internal 80 -");
    let srv_row = ROW.replace(" - 80 -", " db.internal 80 _db._tcp.internal");
    let state = format!("{EMPTY}{ROW}\n{named_row}\n{srv_row}\n");
    assert_eq!(host_names(&state), ["db.internal".to_owned()].into());
    let resolved = |last_octet: u8| {
        let addresses = vec![
            IpAddr::from([192, 0, 2, last_octet]),
            [192, 0, 2, 99].into(),
        ];
        BTreeMap::from([("db.internal".to_owned(), addresses)])
    };
    // The stored address, 192.0.2.1, is kept while the name resolves to it. Otherwise the first result replaces it.
    assert_eq!(with_addresses(&state, &resolved(1)), state);
    let moved = named_row.replace("192.0.2.1", "192.0.2.7");
    assert_eq!(
        with_addresses(&state, &resolved(7)),
        state.replace(&named_row, &moved)
    );
    assert_eq!(with_addresses(&state, &BTreeMap::new()), state);
}

#[test]
fn new_server_starts_down_if_another_is_up() {
    let second_server = ", {name: b, address: 192.0.2.2, port: 81}]";
    let with_two_servers = rendered(&SPEC.replacen(']', second_server, 1));
    // The server is up (2), and has passed its last check (15).
    let up_row = ROW.replace(".1 0 0 7 7 99 8 2 0", ".1 2 0 7 7 99 15 3 4");
    // The old process knows only server `a`, so `b` is new. A new server is *pending* if it must start as down, until
    // its first health check passes. `added_rows` returns the rows for the pending servers, and their names.
    let applied = AppliedConfig::new(&rendered(SPEC));
    let added_rows = |state: &str| {
        let (text, pending) = with_pending_servers(
            state,
            state,
            &applied,
            &with_two_servers,
            |_| false,
            |_| false,
        );
        (text.strip_prefix(state).unwrap().to_owned(), pending)
    };
    let pending_rows = |row: &str| added_rows(&format!("{EMPTY}{row}\n"));
    let pending_row = "3 app 0 b 192.0.2.2 0 0 100 100 0 1 0 0 6 0 0 0 - 81 - 0 0 - - 0\n";
    assert_eq!(
        pending_rows(&up_row),
        (pending_row.to_owned(), vec![ServerRef::new("app", "b")])
    );
    assert_eq!(
        pending_rows(ROW),
        (String::new(), Vec::new()),
        "the existing server is down"
    );
    let nothing = (String::new(), Vec::new());
    assert_eq!(added_rows(""), nothing);
    assert_eq!(added_rows(EMPTY), nothing, "all servers are new");
}

#[test]
fn falling_server_in_slow_start_becomes_pending_unless_it_is_held() {
    let config = rendered(
        "- {name: app, resilient: true, health_check: {type: http, path: /h, rise: 2, slow_start: 60s}, \
         servers: [{name: a, address: 192.0.2.1, port: 80}, {name: b, address: 192.0.2.2, port: 80}]}\n",
    );
    let applied = AppliedConfig::new(&config);
    // `a` is halfway through its slow start. Its last check timed out (12), and its health has fallen to `rise`.
    let reply = format!(
        "{EMPTY}3 app 1 a 192.0.2.1 1 0 100 100 30 12 2 2 6 0 0 0 - 80 - 0 0 - - 0\n\
         3 app 2 b 192.0.2.2 2 0 100 100 99 15 3 4 6 0 0 0 - 80 - 0 0 - - 0\n"
    );
    let reload = |is_held: bool| {
        let holds = |server: &RenderedServer| is_held && &*server.name == "a";
        let (none, now) = (SlowStarts::default(), Instant::now());
        let (carried, _) = carry_over(&reply, &applied, &config, &none, holds, now);
        let (text, pending) =
            with_pending_servers(&reply, &carried, &applied, &config, |_| false, holds);
        let rows = text.lines().filter(|line| line.contains(" a 192.0.2.1 "));
        let states = rows.map(|row| row.split(' ').nth(5).unwrap().to_owned());
        (states.collect::<Vec<_>>(), pending)
    };
    let a = ServerRef::new("app", "a");
    assert_eq!(reload(false), (vec![STOPPED.to_owned()], vec![a]));
    assert_eq!(reload(true), (vec![RUNNING.to_owned()], vec![]));
}
