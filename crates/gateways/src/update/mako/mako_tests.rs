//! Tests of Mako detection and translation errors. `template_tests.rs` tests the rendered output.

use proptest::prelude::*;

use super::*;

fn translate_error(text: &str) -> TranslateError {
    translate(text, &["web", "api"]).unwrap_err()
}

#[test]
fn detects_mako_syntax() {
    for mako in [
        "backend a\n    % for instance in instances['web']:\n    server ${ instance.id } x\n    % endfor\n",
        "\t%for i in x:\n",
        "maxconn ${ 10 * 2 }\n",
        "server ${instances['web'][0].id}\n",
        "<%\nimport os\n%>\n",
    ] {
        assert!(is_mako(mako), "{mako}");
    }
    for not_mako in [
        "server {{ instance.id }} \"${HOST}:80\"\n",
        "bind \"${ADDRESS-127.0.0.1}:80\"\nserver s ${A[*]}\n",
        "{% for instance in instances %}\nlog-format %ci:%cp\n{% endfor %}\n",
        "http-request set-header x %[src]\n  %[x]\n",
        "",
    ] {
        assert!(!is_mako(not_mako), "{not_mako}");
    }
}

#[test]
fn unsupported_syntax_reports_line_and_alternative() {
    // Each case has a template, the line number of its error, and a substring of the error message.
    for (text, line, expected) in [
        (
            "<%\nfrom haproxy_autoscale import Backends\n%>\n",
            1,
            "the Python statement `from haproxy_autoscale import Backends` is not supported",
        ),
        ("a\n% while True:\n% endwhile\n", 2, "% for"),
        (
            "a\n\n% for i in instances['web']:\n${i.launch_time}\n% endfor\n",
            4,
            "launch_time",
        ),
        ("% for i in instances['wbe']:\n% endfor\n", 1, "web, api"),
        (
            "% for i in instances:\n${i.id}\n% endfor\n",
            2,
            "instances['GROUP']",
        ),
        ("% for i in instances['web']:\n", 1, "% endfor"),
        ("% endfor\n", 1, "no matching `% for …:`"),
        ("% if 1:\n% endfor\n", 2, "line 1"),
        ("% for i in instances['web']\n% endfor\n", 1, "colon"),
        ("${HOSTNAME}\n", 1, "<%text>"),
        ("${ [i for i in instances] }", 1, "% for"),
        (
            "${ sorted(instances['web'], key=lambda i: i.id) }",
            1,
            "lambda",
        ),
        ("${ __import__('os').system('id') }", 1, "__import__()"),
        ("${ instances.__class__ }", 1, "__class__"),
        ("${ 'a' | h }", 1, "`| h` is not supported; remove it"),
        ("${ 'a' ", 1, "no closing }"),
        ("<%include file=\"x\"/>", 1, "<%include"),
        (
            "<% n = 1 %>\n% for i in instances['web']:\n<% n = n + 1 %>\n% endfor\n",
            3,
            "loop.index",
        ),
    ] {
        let error = translate_error(text);
        assert!(error.message.contains(expected), "{text}: {error:?}");
        assert_eq!(error.line, line, "{text}: {error:?}");
    }
    let deeply_nested = format!("${{ {}1{} }}", "(".repeat(5000), ")".repeat(5000));
    assert!(translate_error(&deeply_nested).message.contains("deep"));
}

#[test]
fn trim_filter_is_applied() {
    for (text, is_trimmed) in [
        ("${ ' a ' | trim }", true),
        ("${ ' a ' | n, trim }", true),
        ("${ ' a ' | n }", false),
    ] {
        let translated = translate(text, &[]).unwrap();
        assert_eq!(translated.contains("| trim"), is_trimmed, "{translated}");
    }
}

fn arbitrary_template() -> impl Strategy<Value = String> {
    let fragments = prop::sample::select(vec![
        "${",
        "}",
        "<%",
        "%>",
        "<%doc>",
        "</%doc>",
        "<%text>",
        "\\\n",
        "\n",
        "\r\n",
        "%",
        "%%",
        "##",
        "for ",
        "a in b",
        ":",
        "endfor",
        "if ",
        "endif",
        "instances",
        "['web']",
        "(",
        ")",
        "[",
        "]",
        "'",
        "\"",
        "\\",
        "{{",
        "{%",
        "{",
        "|",
        " ",
        ".id",
        "enumerate(",
        "= 1",
        "é",
        "r'",
        "% for i in instances['web']:\n",
        "% endfor\n",
        "lambda",
        ",",
        "not ",
    ]);
    let piece = prop_oneof![9 => fragments.prop_map(str::to_owned), 1 => ".{0,3}"];
    prop::collection::vec(piece, 0..30).prop_map(|pieces| pieces.concat())
}

proptest! {
    #[test]
    fn translate_never_panics_and_reports_valid_line_numbers(text in arbitrary_template()) {
        is_mako(&text);
        if let Err(error) = translate(&text, &["web"]) {
            let lines = text.matches('\n').count() + 1;
            prop_assert!((1..=lines).contains(&error.line), "{error:?}");
        }
    }
}
