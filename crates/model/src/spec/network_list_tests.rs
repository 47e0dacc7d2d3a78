//! Tests of the address list parser. `NetworkList::parse` keeps what it understands and reports bad lines.
//! `NetworkList::convert` fails on bad lines, and returns `Ok(None)` if HAProxy can already read the list.

use proptest::prelude::*;

use super::*;

fn cidrs(line: &str) -> String {
    let list = NetworkList::parse(line);
    assert_eq!(list.problems(), None, "{line}");
    list.text.trim_end().replace('\n', " ")
}

#[test]
fn feed_formats_are_converted_to_cidrs() {
    for (line, expected) in [
        ("192.0.2.0/24 ; SBL1", "192.0.2.0/24"),
        ("\u{feff} 203.0.113.7\t# scans \r\n", "203.0.113.7"),
        ("192.0.2.1\r192.0.2.2\r", "192.0.2.1 192.0.2.2"),
        ("::ffff:203.0.113.7", "203.0.113.7"),
        ("192.0.2.8 - 192.0.2.16", "192.0.2.8/29 192.0.2.16"),
        ("192.0.2.8-192.0.2.15", "192.0.2.8/29"),
        ("2001:db8::-2001:db8::ffff", "2001:db8::/112"),
        ("0.0.0.0-255.255.255.255", "0.0.0.0/0"),
        ("198.18.0.0 255.255.0.0", "198.18.0.0/16"),
        ("198.18.0.0/255.254.0.0", "198.18.0.0/15"),
        ("192.0.2.0\t192.0.2.255", "192.0.2.0/24"),
        ("192.0.2.0\t192.0.2.255\t24\t9\tAS-X\tUS", "192.0.2.0/24"),
        ("192.000.002.000\t192.000.002.255\t24", "192.0.2.0/24"),
        (r#"{"cidr":"192.0.2.0/24","note":"a; #b"}"#, "192.0.2.0/24"),
        (r#"{"type":"metadata","records":1}"#, ""),
        ("; a comment", ""),
    ] {
        assert_eq!(cidrs(line), expected, "{line}");
    }
}

#[test]
fn line_that_is_not_fully_understood_is_reported() {
    for (line, expected_text) in [
        ("192.0.2.20 - 192.0.2.10", "192.0.2.20\n"),
        ("192.0.2.1 198.51.100.1", "192.0.2.1\n"),
        ("192.0.2.0 0.0.0.255", "192.0.2.0\n"),
        ("192.0.2.0 192.0.2.255 16", "192.0.2.0\n"),
        ("192.0.2.1\t7", "192.0.2.1\n"),
        ("192.0.2.1-2001:db8::1", ""),
        ("192.0.2.1,192.0.2.2", ""),
        ("010.0.0.1", ""),
        ("192.0.2/24", ""),
        ("<h1>Busy</h1>", ""),
        (r#"{"ip":"192.0.2.1"}"#, ""),
    ] {
        let text = format!("; feed\n{line}\n");
        let list = NetworkList::parse(&text);
        assert_eq!(list.text, expected_text, "{line}");
        assert!(list.problems().unwrap().starts_with("line 2 "), "{line}");
        assert!(
            NetworkList::convert(&text)
                .unwrap_err()
                .starts_with("line 2 "),
            "{line}"
        );
        assert!(parse_networks(line).is_err(), "{line}");
    }
}

#[test]
fn whole_line_is_skipped_if_one_of_its_networks_is_rejected() {
    let too_wide = |network: Network| {
        network
            .is_wider_than(4, 12)
            .then(|| "it is wide".to_owned())
    };

    // The range on line 2 expands to many CIDRs, of which only some are too wide.
    let list = NetworkList::parse_guarded("192.0.2.1\n0.0.0.1-255.0.0.0\n", too_wide);
    assert_eq!(list.text, "192.0.2.1\n");
    let problems = list.problems().unwrap();
    assert_eq!(
        problems,
        "line 2 (32.0.0.0/3) is skipped, because it is wide"
    );
}

#[test]
fn list_is_converted_only_if_haproxy_cannot_read_it() {
    let plain = "# offices\n\n 10.1.2.3/8\nlocalhost\n10.0.0.1/255.0.0.255\r\n";
    assert_eq!(NetworkList::convert(plain), Ok(None));
    let converted = NetworkList::convert("localhost\n192.0.2.1 \n");
    assert_eq!(converted, Ok(Some("localhost\n192.0.2.1\n".to_owned())));
}

#[test]
fn list_that_loses_most_networks_causes_warning() {
    // A list causes a warning if it becomes empty, or if it had at least 10 networks and loses more than half.
    let has_no_warning = |previous_count, count| {
        let list = NetworkList::parse(&"192.0.2.1\n".repeat(count));
        list.shrink_warning(previous_count).is_none()
    };
    assert!(
        has_no_warning(0, 0)
            && has_no_warning(0, 5)
            && has_no_warning(9, 1)
            && has_no_warning(11, 6)
    );
    assert!(!has_no_warning(1, 0) && !has_no_warning(11, 5));
}

#[test]
fn allow_list_causes_warning_only_if_it_becomes_blank() {
    let has_warning = |text, previous| NetworkList::allow_list_warning(text, previous).is_some();
    for blank in ["", " \r\n\t\n", "\u{feff}"] {
        assert!(has_warning(blank, "192.0.2.1\n") && has_warning(blank, "localhost\n"));
        assert!(!has_warning(blank, "") && !has_warning(blank, "# closed\n"));
    }
    let long_list = "192.0.2.1\n".repeat(20);
    for text in ["# closed\n", "\n; closed", "192.0.2.1\n"] {
        assert!(!has_warning(text, &long_list), "{text}");
    }
}

proptest! {
    #[test]
    fn range_covers_exactly_its_addresses(start: u32, length: u32, probe: u32) {
        let end = start.saturating_add(length);
        let ip = |number: u32| IpAddr::from(number.to_be_bytes());
        let networks = parse_networks(&format!("{}-{}", ip(start), ip(end))).unwrap();
        for probe in [probe, start.wrapping_sub(1), start, end, end.wrapping_add(1)] {
            let is_covered = networks.iter().any(|network| network.contains(ip(probe)));
            prop_assert_eq!(is_covered, (start..=end).contains(&probe));
        }
    }

    #[test]
    fn output_needs_no_further_conversion(text in "([0-9.:/ #;\\-\r\n]|192\\.0\\.2\\.[0-9]){0,40}") {
        prop_assert_eq!(NetworkList::convert(&NetworkList::parse(&text).text), Ok(None));
    }
}

#[test]
fn cidr_with_implausibly_short_prefix_is_skipped() {
    // Line 1 is a `/4` with host bits set, so it is probably a typo for `/24`. Line 2 is a proper `/4`. Line 3 also has
    // host bits set, but its `/8` is long enough to be plausible.
    let list = NetworkList::parse("198.51.100.9/4\n224.0.0.0/4\n10.1.2.3/8\n");
    assert_eq!(list.text, "224.0.0.0/4\n10.0.0.0/8\n");
    assert!(list.problems().unwrap().starts_with("line 1 is skipped"));
}
