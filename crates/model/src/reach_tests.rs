use super::*;

fn agents() -> AgentPorts {
    let place = |(node, place): (&str, &str)| (NodeId::new(node).unwrap(), place.parse().unwrap());
    let places = [
        ("lb1", "192.0.2.11:7440"),
        ("lb1", "192.0.2.11:6666"),
        ("lb2", "[2001:db8::12]:7440"),
    ];
    places.map(place).into_iter().collect()
}

fn judge(place: &str) -> Reach {
    agents().judge(place.parse().unwrap())
}

#[test]
fn no_form_of_an_address_leads_to_an_agent() {
    for place in [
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
        let place: SocketAddr = place.parse().unwrap();
        let Reach::Closed(why) = agents().judge(place) else {
            panic!("{place} was not forbidden");
        };
        assert!(
            why.contains(&place.to_string()) && why.contains("agent port of lb"),
            "{why}"
        );
    }
}

#[test]
fn what_can_be_no_server_is_none_whatever_its_port() {
    for (address, words) in [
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
        let place = SocketAddr::new(address.parse().unwrap(), 80);
        let Reach::Closed(why) = agents().judge(place) else {
            panic!("{place} was not forbidden");
        };
        assert!(why.contains(address) && why.contains(words), "{why}");
    }
}

#[test]
fn applications_are_reached_and_those_on_loopback_only_on_a_persons_word() {
    for place in [
        "192.0.2.11:8080",
        "192.0.2.12:7440",
        "[2001:db8::12]:6666",
        "10.0.0.1:7440",
    ] {
        assert_eq!(judge(place), Reach::Open, "{place}");
    }
    for place in ["127.0.0.1:8080", "[::1]:80", "[::ffff:127.0.0.21]:9000"] {
        assert_eq!(judge(place), Reach::Loopback, "{place}");
    }
}

#[test]
fn people_are_warned_of_servers_that_lead_to_an_agent() {
    let warned = |text: &str| {
        let warnings = agents().warnings(&crate::spec::load(text).unwrap().spec);
        let leads = |warning: &Finding| {
            let (place, _) = warning
                .message
                .split_once(" is an agent port of lb1")?;
            Some(format!("{}: {place}", warning.path))
        };
        warnings.iter().filter_map(leads).collect::<Vec<_>>()
    };
    let text = "version: 1\nbackends:\n- name: app\n  servers:\n  - {name: a, address: 127.0.0.21, port: 9000}\n  - {name: b, address: 192.0.2.11, port: 6666}\n  - {name: c, address: localhost, port: 6666}\n  raw: [server d ipv4@127.0.0.1:7440 check]\n";
    let expected = [
        "backends[0].servers[1].port: 192.0.2.11:6666",
        "backends[0].servers[2].port: 127.0.0.1:6666",
        "backends[0].raw[0]: 127.0.0.1:7440",
    ];
    assert_eq!(warned(text), expected);
    let whole = "version: 1\nhaproxy_cfg: |\n  listen a\n    bind :80\n    server b 192.0.2.11:6666\n    server c 192.0.2.11:80\n    # server d 192.0.2.11:6666\n";
    assert_eq!(warned(whole), ["haproxy_cfg: 192.0.2.11:6666"]);
}
