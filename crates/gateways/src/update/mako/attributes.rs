//! Maps the attributes that haproxy-autoscale's Mako templates use to hafleet's Jinja template variables.
//!
//! haproxy-autoscale passed objects from boto, the Python AWS SDK, to its templates. Those templates use boto's names.

use super::expression::{Expr, ValueType};

/// An attribute's name in Mako templates, its name in hafleet's template engine, and its type.
type AttributeMapping = (&'static str, &'static str, ValueType);

/// The attributes of an instance (`boto.ec2.instance.Instance`). The DNS name attributes are translated to IP
/// addresses, so that HAProxy need not resolve any names.
const INSTANCE_ATTRIBUTES: [AttributeMapping; 14] = [
    ("id", "id", ValueType::Text),
    ("private_dns_name", "private_ip", ValueType::Text),
    ("private_ip_address", "private_ip", ValueType::Text),
    ("public_dns_name", "public_ip", ValueType::Text),
    ("dns_name", "public_ip", ValueType::Text),
    ("ip_address", "public_ip", ValueType::Text),
    ("placement", "zone", ValueType::Text),
    ("region", "region", ValueType::Region),
    ("vpc_id", "vpc", ValueType::Text),
    ("tags", "tags", ValueType::Tags),
    // The names from hafleet's own Jinja templates are also accepted.
    ("private_ip", "private_ip", ValueType::Text),
    ("public_ip", "public_ip", ValueType::Text),
    ("zone", "zone", ValueType::Text),
    ("auto_scaling_group", "auto_scaling_group", ValueType::Text),
];

/// The number of leading entries in `INSTANCE_ATTRIBUTES` that are boto's names. Error messages list only these.
const BOTO_ATTRIBUTE_COUNT: usize = 10;

/// Each attribute of Mako's `loop` variable, with its Jinja equivalent. Mako counts from 0 (Mako, "The Loop Context").
const LOOP_ATTRIBUTES: [(&str, &str); 6] = [
    ("index", "loop.index0"),
    ("reverse_index", "loop.revindex0"),
    ("first", "loop.first"),
    ("last", "loop.last"),
    ("even", "(loop.index0 % 2 == 0)"),
    ("odd", "(loop.index0 % 2 == 1)"),
];

/// Translates `base.name` to Jinja. Fails with a suggestion if the type of `base` has no such attribute.
pub(super) fn translate_attribute_access(base: &Expr, name: &str) -> Result<Expr, String> {
    let Expr { text, kind } = base;
    match kind {
        ValueType::Instance => {
            let entry = INSTANCE_ATTRIBUTES
                .iter()
                .find(|(candidate, ..)| *candidate == name);
            let Some((_, field, kind)) = entry else {
                let supported: Vec<_> = INSTANCE_ATTRIBUTES
                    .iter()
                    .map(|(candidate, ..)| *candidate)
                    .take(BOTO_ATTRIBUTE_COUNT)
                    .collect();
                return Err(format!(
                    "the instance attribute {name} is not supported; use one of {}, or put the value in a tag and write instance.tags['…']",
                    supported.join(", ")
                ));
            };
            Ok(Expr::new(format!("{text}.{field}"), *kind))
        }
        // In hafleet, a region is a plain string, so boto's `region.name` becomes `region`.
        ValueType::Region if name == "name" => Ok(Expr::new(text.clone(), ValueType::Text)),
        ValueType::Loop => match LOOP_ATTRIBUTES
            .iter()
            .find(|(candidate, _)| *candidate == name)
        {
            Some((_, code)) => Ok(Expr::new((*code).to_owned(), ValueType::Other)),
            None => Err(format!(
                "loop.{name} is not supported; use index, reverse_index, first, last, even or odd"
            )),
        },
        ValueType::GroupName => Err(format!(
            "this loop iterates over security group names, which have no attribute {name}; write `% for instance in instances['GROUP']:`"
        )),
        ValueType::Instances => Err(format!(
            "a list of instances has no attribute {name}; iterate over it with `% for instance in …:`"
        )),
        _ => Err(format!(
            "the attribute .{name} is not supported on this value; use an instance's tags, or a string method such as .replace()"
        )),
    }
}
