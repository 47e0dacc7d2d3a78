//! Tests of Jinja, Mako, built-in and documented templates. All test instances are in the security group `web`.

use hafleet_aws::SecurityGroup;

use super::*;

/// Returns the instance `i-NUMBER`, whose private address is `10.0.0.NUMBER`.
fn instance(number: u8, tags: &[(&str, &str)]) -> Instance {
    Instance {
        id: format!("i-{number}"),
        region: "eu-west-1".into(),
        zone: Some("eu-west-1a".into()),
        vpc: None,
        private_ip: Some([10, 0, 0, number].into()),
        public_ip: None,
        ipv6: Vec::new(),
        security_groups: vec![SecurityGroup {
            id: "sg-1".into(),
            name: "web".into(),
        }],
        tags: tags
            .iter()
            .map(|(name, value)| ((*name).to_owned(), (*value).to_owned()))
            .collect(),
        lifecycle: None,
        warning: None,
    }
}

fn inventory(instances: Vec<Instance>) -> Inventory {
    Inventory {
        is_all_regions: false,
        groups: [("web".to_owned(), instances.clone())].into(),
        instances,
        warning: None,
    }
}

/// Renders the template `text`, ignoring warnings. The file name is always `x.j2`, even for a Mako template, because
/// the template language is detected from the content.
fn render(text: &str, instances: Vec<Instance>) -> Result<String, UpdateError> {
    Template::new(Path::new("x.j2"), text.to_owned()).render(
        &inventory(instances),
        &Sandbox::none(),
        |_| {},
    )
}

#[test]
fn instances_and_groups_are_available() {
    let template = "\
{% for instance in instances %}
server {{ instance.id }} {{ instance.private_ip }}:{{ instance.tags.port | default(80) }}
{% endfor %}
{% for name, members in groups | items %}
# {{ name }}: {{ members | length }}
{% endfor %}
{{ groups['web'][0].zone }}
";
    let text = render(
        template,
        vec![instance(1, &[("port", "81")]), instance(2, &[])],
    )
    .unwrap();
    assert_eq!(
        text,
        "server i-1 10.0.0.1:81\nserver i-2 10.0.0.2:80\n# web: 2\neu-west-1a\n"
    );
}

#[test]
fn mako_templates_work_without_manual_conversion() {
    let template = "\
## the first line
global
    maxconn ${ 10 * 2 }
backend {{web}}
    acl a path_beg /{#x
    % for instance in instances['web']:
    ## each of them
    server ${ instance.id } ${instance.private_dns_name}:${instance.tags.get('port', 80)} check
      % if loop.first and \\
           len(instances['web']) > 1:
    # ${'%s of %s' % (loop.index, instance.placement)}
      % elif not instance.ip_address:
    # last
      %endif
    %endfor
    %% of ${'a' if 'web' in instances else 'b'}\\
 and more
<%doc>
  gone
</%doc>
<% name = \"x-\" + 'y' %>\\
% for group, members in instances.items():
# ${group}: ${members[0].id}
% endfor
<%text>${HOME}</%text> ${name.replace('-', '_').upper() | n}
% for i, one in enumerate(instances['web']):
${i}${one.region.name}
% endfor
";
    let expected = "\
global
    maxconn 20
backend {{web}}
    acl a path_beg /{#x
    server i-1 10.0.0.1:81 check
    # 0 of eu-west-1a
    server i-2 10.0.0.2:80 check
    # last
    % of a and more

# web: i-1
${HOME} X_Y
0eu-west-1
1eu-west-1
";
    let instances = || vec![instance(1, &[("port", "81")]), instance(2, &[])];
    assert_eq!(render(template, instances()).unwrap(), expected);
    let with_bom_and_crlf = format!("\u{feff}{}", template.replace('\n', "\r\n"));
    assert_eq!(render(&with_bom_and_crlf, instances()).unwrap(), expected);
    // Mako is translated to Jinja, but errors must still give the line number in the Mako source.
    let with_missing_tag = format!("{template}\n${{instances['web'][0].tags['none']}}");
    let line = with_missing_tag.lines().count();
    let error = render(&with_missing_tag, instances())
        .unwrap_err()
        .to_string();
    assert!(error.contains(&format!("x.j2:{line}:")), "{error}");
}

#[test]
fn template_errors_include_file_and_line() {
    for template in ["\n{{ instance.id }}", "\n{{ instances[0].ip }}", "\n{% for"] {
        let error = render(template, vec![instance(1, &[])]).unwrap_err();
        assert!(error.to_string().contains("x.j2:2"), "{error}");
    }
}

#[test]
fn long_running_template_is_aborted() {
    let endless = "{% for a in range(9999) %}{% for b in range(9999) %}{% for c in range(9999) %}{% endfor %}{% endfor %}{% endfor %}";
    assert!(render(endless, Vec::new()).is_err());
}

#[test]
fn tags_cannot_inject_lines() {
    // Tag `a` has a newline, so it is dropped. Tag `b` is kept, and `quote` makes it a single word.
    let tags = [("a", "x\n  server evil 192.0.2.66:80"), ("b", "it's two")];
    let text = render(
        "{{ instances[0].tags.a is defined }} {{ instances[0].tags.b | quote }}",
        vec![instance(1, &tags)],
    );
    assert_eq!(text.unwrap(), r"False 'it'\''s two'");
}

#[test]
fn built_in_template_skips_instances_without_an_address() {
    let mut without_address = instance(3, &[]);
    without_address.private_ip = None;
    let mixed_inventory = inventory(vec![instance(1, &[]), instance(2, &[]), without_address]);
    let text = Template::built_in()
        .render(&mixed_inventory, &Sandbox::none(), |_| {})
        .unwrap();
    let servers: Vec<_> = text
        .lines()
        .filter(|line| line.trim().starts_with("server "))
        .collect();
    assert_eq!(
        servers,
        [
            "    server i-1 10.0.0.1:80 check",
            "    server i-2 10.0.0.2:80 check"
        ]
    );
    // The template omits `maxconn`, so that HAProxy derives it from the open file limit.
    assert!(!text.contains("maxconn"), "{text}");
}

#[test]
fn documented_templates_render() {
    let manual = include_str!("../../../../docs/src/compatible.md");
    let blocks = manual.split("```jinja\n").skip(1);
    let templates: Vec<_> = blocks
        .filter_map(|block| block.split("```").next())
        .collect();
    assert!(!templates.is_empty());
    for template in templates {
        let text = render(template, vec![instance(1, &[]), instance(2, &[])]).unwrap();
        assert!(text.contains("server i-2 10.0.0.2:8080 check\n"), "{text}");
    }
}

#[test]
fn built_in_template_needs_a_private_ipv4_address() {
    let ipv6_only = Instance {
        private_ip: None,
        ..instance(1, &[])
    };
    let built_in = Template::built_in();
    assert!(built_in.would_have_no_servers(&inventory(vec![ipv6_only.clone()])));
    assert!(!built_in.would_have_no_servers(&inventory(vec![ipv6_only.clone(), instance(2, &[])])));
    // A custom template may use public or IPv6 addresses, so it is never assumed to have no servers.
    let custom = Template::new(Path::new("x.j2"), String::new());
    assert!(!custom.would_have_no_servers(&inventory(vec![ipv6_only])));
}
