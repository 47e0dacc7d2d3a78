//! Tests of finding and disabling *raw servers*, which are defined in user-written HAProxy configuration text.

use super::*;

const TEXT: &str = "\
defaults
    mode http
frontend web
    bind :80
    server none 192.0.2.9:80
backend app
    # server s0 192.0.2.10:80
    server s1 192.0.2.11:80 check # the old one
\tserver\ts2\t192.0.2.12:80
    server s3 192.0.2.13:80 disabled
    server s4 'unix@/run/a b'
    server-template t 3 app.example.com:80
listen both
    bind :81
    server s1 192.0.2.21:80
peers others
    server lb2 192.0.2.31:1024
";

fn parsed_servers() -> Vec<RawServer> {
    in_text(TEXT, &[])
}

#[test]
fn finds_servers_only_in_backend_and_listen_sections() {
    let names: Vec<_> = parsed_servers()
        .iter()
        .map(|server| {
            format!(
                "{}/{} {}",
                server.backend,
                server.name,
                server.configured_state.as_str()
            )
        })
        .collect();
    assert_eq!(
        names,
        [
            "app/s1 ready",
            "app/s2 ready",
            "app/s3 maint",
            "app/s4 ready",
            "app/t1 ready",
            "app/t2 ready",
            "app/t3 ready",
            "both/s1 ready"
        ]
    );
}

#[test]
fn server_rendered_from_the_spec_is_not_a_raw_server() {
    let body = "backend app\n    server s1 192.0.2.1:80\n    server s2 192.0.2.2:80\n";
    let origins = [
        Origin::Path("backends[0]".to_owned()),
        Origin::Server("backends[0]".into(), 0),
        Origin::Path("backends[0].raw[0]".to_owned()),
    ];
    let servers = in_text(body, &origins);
    let names: Vec<_> = servers.iter().map(|server| server.name.as_str()).collect();
    assert_eq!(names, ["s2"]);
}

#[test]
fn disabled_is_inserted_after_the_address_and_removed_again() {
    // The server's index in `parsed_servers`, and its line during maintenance.
    let cases = [
        (
            0,
            "    server s1 192.0.2.11:80 disabled check # the old one",
        ),
        (1, "\tserver\ts2\t192.0.2.12:80 disabled"),
        (2, "    server s3 192.0.2.13:80 disabled"),
        // Lines with quotes and `server-template` lines stay unchanged. The Runtime API disables their servers.
        (3, "    server s4 'unix@/run/a b'"),
        (5, "    server-template t 3 app.example.com:80"),
        (7, "    server s1 192.0.2.21:80 disabled"),
    ];
    for (index, line) in cases {
        let mut server = parsed_servers().remove(index);
        let mut body = TEXT.to_owned();
        server.admin_override = Some(AdminState::Maint);
        update_line(&mut body, &server);
        assert_eq!(body.lines().nth(server.line), Some(line));
        assert_eq!(body.lines().count(), TEXT.lines().count());
        server.admin_override = None;
        update_line(&mut body, &server);
        assert_eq!(body, TEXT);
    }
}

#[test]
fn initial_state_overrides_the_opposite_option() {
    for (options, state, expected) in [
        ("check", AdminState::Maint, "disabled check"),
        (
            "enabled check # a",
            AdminState::Maint,
            "enabled check disabled # a",
        ),
        ("disabled", AdminState::Ready, "disabled enabled"),
        ("check", AdminState::Drain, "check"),
    ] {
        let config = |options| format!("backend app\n server s1 192.0.2.1:80 {options}\n");
        assert_eq!(
            with_initial_states(&config(options), |_| Some(state)),
            config(expected)
        );
    }
}
