//! Tests for parsing, filtering and serializing HAProxy's CSV statistics, which the tests call a *page*.

use proptest::prelude::*;

use super::*;

const PAGE: &str = "# pxname,svname,scur,status,type,\nweb,FRONTEND,3,OPEN,0,\napp,s1,1,UP,2,\n\
    app,\"s,2\",,no check,2,\napp,BACKEND,1,UP,1,\n";

fn selection(kinds: &[RowKind], columns: &[&str]) -> Selection {
    Selection {
        kinds: kinds.iter().copied().collect(),
        columns: Columns::Some(columns.iter().map(|name| (*name).to_owned()).collect()),
        proxies: None,
    }
}

#[test]
fn fields_are_accessed_by_column_name() {
    let page = Statistics::parse(PAGE).unwrap();
    let servers: Vec<_> = page
        .rows_of_kind(RowKind::Server)
        .map(Row::service)
        .collect();
    assert_eq!(servers, ["s1", "s,2"]);
    let second = page.rows_of_kind(RowKind::Server).nth(1).unwrap();
    assert_eq!(second.field("status"), Some("no check"));
    assert_eq!(second.field("scur"), None);
    assert_eq!(second.field("missing"), None);
    assert_eq!(page.backend("app").unwrap().number("scur"), Some(1));
    assert!(page.backend("web").is_none());
}

#[test]
fn selected_subset_is_a_valid_page() {
    let page = Statistics::parse(PAGE).unwrap();
    let subset = page.select(&selection(&[RowKind::Server], &["status"]));
    let csv = subset.to_csv();
    assert_eq!(
        csv,
        "# pxname,svname,status,type\napp,s1,UP,2\napp,\"s,2\",no check,2\n"
    );
    assert_eq!(Statistics::parse(&csv).unwrap(), subset);
    let proxies = Some(["other".to_owned()].into());
    let empty = page.select(&Selection {
        proxies,
        ..selection(&RowKind::ALL, &[])
    });
    assert_eq!(empty.rows().count(), 0);
    assert!(Statistics::parse(&empty.to_csv()).is_ok());
}

#[test]
fn truncation_never_yields_a_partial_row() {
    let complete = Statistics::parse(PAGE).unwrap();
    for end in 0..PAGE.len() {
        match Statistics::parse(&PAGE[..end]) {
            // A page truncated at a row boundary is valid, but its last row must be complete.
            Ok(page) => {
                let rows = page.rows().count();
                let pairs = complete.rows().zip(page.rows());
                assert!(
                    pairs
                        .take(rows)
                        .all(|(full, truncated)| full.service() == truncated.service()
                            && full.kind() == truncated.kind()),
                    "{end}"
                );
            }
            Err(error) => assert!(!error.to_string().is_empty()),
        }
    }
    let truncated = Statistics::parse("# pxname,svname,status,type,\napp,s1,U");
    assert!(
        matches!(
            truncated,
            Err(StatisticsError::Truncated {
                row: 1,
                found: 3,
                ..
            })
        ),
        "{truncated:?}"
    );
}

#[test]
fn invalid_pages_have_descriptive_errors() {
    for (text, expected) in [
        (
            "<html><body>401 Unauthorized",
            "but found \"<html><body>401 Unauthorized\"",
        ),
        ("", "expected HAProxy's statistics header"),
        ("# a,b\n", "missing column pxname"),
        ("# pxname,svname,type\na,b,7\n", "row 1 has type \"7\""),
    ] {
        let error = Statistics::parse(text).unwrap_err().to_string();
        assert!(error.contains(expected), "{error}");
    }
}

proptest! {
    #[test]
    fn arbitrary_text_is_rejected_or_round_trips(text in "(# )?(pxname,svname,type)?[\\PC\n,\"]{0,200}") {
        if let Ok(page) = Statistics::parse(&text) {
            prop_assert_eq!(Statistics::parse(&page.select(&Selection {
                kinds: RowKind::ALL.into_iter().collect(),
                columns: Columns::All,
                proxies: None,
            }).to_csv()).unwrap().rows().count(), page.rows().count());
        }
    }

    #[test]
    fn records_are_split_like_the_csv_crate_does(text in "[aé,\"]([aé,,\"]|\n|\r\n){0,30}") {
        let mut reader = csv::ReaderBuilder::new();
        let mut reader = reader.has_headers(false).flexible(true).from_reader(text.as_bytes());
        let mut rest = text.as_str();
        for record in reader.records() {
            let (record, mut cells) = (record.unwrap(), Cells::default());
            rest = cells.push_record(rest).trim_start_matches(['\r', '\n']);
            prop_assert_eq!(Vec::from_iter(cells.iter()), Vec::from_iter(&record));
        }
        prop_assert_eq!(rest, "");
    }

    #[test]
    fn server_names_round_trip(names in proptest::collection::vec("[ -~é]{1,12}", 1..8)) {
        let mut writer = csv::Writer::from_writer(b"# ".to_vec());
        writer.write_record(["pxname", "svname", "type"]).unwrap();
        for name in &names {
            writer.write_record(["app", name, "2"]).unwrap();
        }
        let text = String::from_utf8(writer.into_inner().unwrap()).unwrap();
        let page = Statistics::parse(&text).unwrap();
        let reparsed = Statistics::parse(&page.to_csv()).unwrap();
        let reparsed_names: Vec<_> = reparsed.rows().map(Row::service).collect();
        prop_assert_eq!(reparsed_names, names);
    }
}

#[test]
fn fields_without_a_header_column_are_ignored() {
    let page = "# pxname,svname,type\napp,s1,2,more\napp,BACKEND,1\n";
    let parsed = Statistics::parse(page).unwrap();
    let reparsed = Statistics::parse(&parsed.to_csv()).unwrap();
    assert_eq!(reparsed.rows().count(), 2);
    let row = reparsed.rows_of_kind(RowKind::Server).next().unwrap();
    assert_eq!((row.proxy(), row.service()), ("app", "s1"));
}
