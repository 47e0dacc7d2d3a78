//! Maps the attributes that haproxy-autoscale templates use to hafleet's template variables.

use super::expression::{Code, Kind};

/// An attribute's name in Mako templates, its name in the engine, and its type.
type Field = (&'static str, &'static str, Kind);

/// The attributes of an instance (`boto.ec2.instance.Instance`). EC2 DNS names map to IP addresses, so that HAProxy
/// need not resolve them.
const OF_INSTANCE: [Field; 14] = [
    ("id", "id", Kind::Text),
    ("private_dns_name", "private_ip", Kind::Text),
    ("private_ip_address", "private_ip", Kind::Text),
    ("public_dns_name", "public_ip", Kind::Text),
    ("dns_name", "public_ip", Kind::Text),
    ("ip_address", "public_ip", Kind::Text),
    ("placement", "zone", Kind::Text),
    ("region", "region", Kind::Region),
    ("vpc_id", "vpc", Kind::Text),
    ("tags", "tags", Kind::Tags),
    // The names used in native templates are also accepted.
    ("private_ip", "private_ip", Kind::Text),
    ("public_ip", "public_ip", Kind::Text),
    ("zone", "zone", Kind::Text),
    ("auto_scaling_group", "auto_scaling_group", Kind::Text),
];

/// The attributes of `loop`, whose index starts at 0 (Mako, "The Loop Context").
const OF_LOOP: [(&str, &str); 6] = [
    ("index", "loop.index0"),
    ("reverse_index", "loop.revindex0"),
    ("first", "loop.first"),
    ("last", "loop.last"),
    ("even", "(loop.index0 % 2 == 0)"),
    ("odd", "(loop.index0 % 2 == 1)"),
];

/// Translates the attribute access `base.name`.
pub(super) fn attribute(base: &Code, name: &str) -> Result<Code, String> {
    let Code { text, kind } = base;
    match kind {
        Kind::Instance => {
            let entry = OF_INSTANCE.iter().find(|(candidate, ..)| *candidate == name);
            let Some((_, field, kind)) = entry else {
                let supported: Vec<_> = OF_INSTANCE
                    .iter()
                    .map(|(candidate, ..)| *candidate)
                    .take(10)
                    .collect();
                return Err(format!(
                    "nothing is known of an instance's {name}: there are {}; give the instances a tag that says it, and write instance.tags['…']",
                    supported.join(", ")
                ));
            };
            Ok(Code::new(format!("{text}.{field}"), *kind))
        }
        Kind::Region if name == "name" => Ok(Code::new(text.clone(), Kind::Text)),
        Kind::Loop => match OF_LOOP.iter().find(|(candidate, _)| *candidate == name) {
            Some((_, code)) => Ok(Code::new((*code).to_owned(), Kind::Other)),
            None => Err(format!(
                "nothing is known of loop.{name}: there are index, reverse_index, first, last, even and odd"
            )),
        },
        Kind::GroupName => Err(format!(
            "this goes through the names of the security groups, which have no {name}: write `% for instance in instances['GROUP']:`"
        )),
        Kind::Instances => Err(format!(
            "a list of instances has no {name}: go through it with `% for instance in …:`"
        )),
        _ => Err(format!(
            "nothing is known of .{name} here: values have tags, methods of text such as .replace(), and no others"
        )),
    }
}
