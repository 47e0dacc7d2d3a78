use super::*;

fn parse_error(content: &str) -> String {
    parse(content.as_bytes()).unwrap_err().to_string()
}

#[test]
fn only_the_address_is_required() {
    let servers =
        parse(br#"[{"address":"192.0.2.7"},{"address":"2001:db8::7","port":80}]"#).unwrap();
    let ids: Vec<_> = servers.iter().map(|server| server.id.as_str()).collect();
    assert_eq!(ids, ["192.0.2.7", "[2001:db8::7]:80"]);
    assert_eq!((servers[0].port, servers[1].port), (None, Some(80)));
}

#[test]
fn optional_fields_are_parsed() {
    let content = br#"[{"address":"192.0.2.7","name":"a","port":80,"weight":0,"zone":"z"}]"#;
    let server = parse(content).unwrap().remove(0);
    assert_eq!(server.id, "a");
    assert_eq!((server.port, server.weight), (Some(80), Some(0)));
    assert_eq!(server.zone.as_deref(), Some("z"));
}

#[test]
fn empty_list_is_valid_but_empty_file_is_not() {
    assert_eq!(parse(b"[]").unwrap(), []);
    assert!(parse_error("").contains("line 1"));
}

#[test]
fn every_truncation_is_an_error() {
    let content = r#"[{"address":"192.0.2.7","port":8080},{"address":"192.0.2.8","name":"b"}]"#;
    for end in 0..content.len() {
        assert!(
            parse_error(&content[..end]).contains("line"),
            "{}",
            &content[..end]
        );
    }
}

#[test]
fn errors_describe_the_problem() {
    for (content, expected_in_error) in [
        ("[\n{\"address\":\"a.test\"}]", "line 2"),
        (r#"[{"address":"192.0.2.7","prot":80}]"#, "`prot`"),
        (r#"[{"address":"192.0.2.7","port":0}]"#, "nonzero"),
        (r#"[{"address":"192.0.2.7","weight":257}]"#, "0 to 256"),
        (r#"[{"address":"192.0.2.7"}] x"#, "trailing"),
        (r#"{"address":"192.0.2.7"}"#, "line 1"),
        (
            r#"[{"address":"192.0.2.7"},{"address":"192.0.2.7"}]"#,
            "duplicate",
        ),
    ] {
        let error = parse_error(content);
        assert!(error.contains(expected_in_error), "{error}");
    }
}
