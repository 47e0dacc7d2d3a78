use super::*;

fn agents() -> AgentPorts {
    let address =
        |(node, address): (&str, &str)| (NodeId::new(node).unwrap(), address.parse().unwrap());
    let sockets = [
        ("lb1", "192.0.2.11:7440"),
        ("lb1", "192.0.2.11:6666"),
        ("lb2", "[2001:db8::12]:7440"),
    ];
    sockets.map(address).into_iter().collect()
}

fn check(socket: &str) -> AddressVerdict {
    agents().check(socket.parse().unwrap())
}

#[test]
fn agent_port_is_forbidden_in_every_address_form() {
    // The agents' own sockets, IPv6 addresses that embed lb1's IPv4 address, and loopback with an agent's port.
    for socket in [
        "192.0.2.11:7440",
        "192.0.2.11:6666",
        "[::ffff:192.0.2.11]:6666",
        "[::192.0.2.11]:6666",
        "[64:ff9b::192.0.2.11]:6666",
        "[2002:c000:20b::1]:6666",
        "[2001:db8::12]:7440",
        "127.0.0.1:6666",
        "127.9.9.9:7440",
        "[::1]:6666",
        "[::ffff:127.0.0.1]:6666",
    ] {
        let socket: SocketAddr = socket.parse().unwrap();
        let AddressVerdict::Forbidden(reason) = agents().check(socket) else {
            panic!("{socket} was not forbidden");
        };
        assert!(
            reason.contains(&socket.to_string()) && reason.contains("agent port of lb"),
            "{reason}"
        );
    }
}

#[test]
fn reserved_addresses_are_forbidden() {
    for (address, kind) in [
        ("0.0.0.0", "unspecified"),
        ("0.0.0.1", "unspecified"),
        ("::", "unspecified"),
        ("::ffff:0.0.0.0", "unspecified"),
        ("255.255.255.255", "broadcast"),
        ("224.0.0.1", "multicast"),
        ("ff02::1", "multicast"),
        ("169.254.169.254", "link-local"),
        ("::ffff:169.254.169.254", "link-local"),
        ("fe80::1", "link-local"),
    ] {
        let socket = SocketAddr::new(address.parse().unwrap(), 80);
        let AddressVerdict::Forbidden(reason) = agents().check(socket) else {
            panic!("{socket} was not forbidden");
        };
        assert!(
            reason.contains(address) && reason.contains(kind),
            "{reason}"
        );
    }
}

#[test]
fn non_agent_sockets_are_allowed_and_loopback_needs_opt_in() {
    for socket in [
        "192.0.2.11:8080",
        "192.0.2.12:7440",
        "[2001:db8::12]:6666",
        "10.0.0.1:7440",
    ] {
        assert_eq!(check(socket), AddressVerdict::Allowed, "{socket}");
    }
    for socket in ["127.0.0.1:8080", "[::1]:80", "[::ffff:127.0.0.21]:9000"] {
        assert_eq!(check(socket), AddressVerdict::Loopback, "{socket}");
    }
}

#[test]
fn static_server_on_agent_port_causes_warning() {
    let flagged_servers = |text: &str| {
        let warnings = agents().warnings(&crate::spec::load(text).unwrap().spec);
        let summarize = |warning: &Diagnostic| {
            let (socket, _) = warning.message.split_once(" is an agent port of lb1")?;
            Some(format!("{}: {socket}", warning.path))
        };
        warnings.iter().filter_map(summarize).collect::<Vec<_>>()
    };
    let text = "\
version: 1
backends:
- name: app
  servers:
  - {name: a, address: 127.0.0.21, port: 9000}
  - {name: b, address: 192.0.2.11, port: 6666}
  - {name: c, address: localhost, port: 6666}
  raw: [server d ipv4@127.0.0.1:7440 check]
";
    let expected = [
        "backends[0].servers[1].port: 192.0.2.11:6666",
        "backends[0].servers[2].port: 127.0.0.1:6666",
        "backends[0].raw[0]: 127.0.0.1:7440",
    ];
    assert_eq!(flagged_servers(text), expected);
    let haproxy_cfg = "\
version: 1
haproxy_cfg: |
  listen a
    bind :80
    server b 192.0.2.11:6666
    server c 192.0.2.11:80
    # server d 192.0.2.11:6666
";
    assert_eq!(
        flagged_servers(haproxy_cfg),
        ["haproxy_cfg: 192.0.2.11:6666"]
    );
}
