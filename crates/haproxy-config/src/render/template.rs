//! The template of a spec: a whole configuration written in Jinja, with the node and the rest of the spec as variables.
//!
//! | variable | what it is |
//! |---|---|
//! | `node.id`, `node.address`, `node.zone`, `node.certificate_dir` | the node that this is rendered for; `zone` may be none |
//! | `fleet` | the fleet's name |
//! | `global`, `defaults`, `frontends`, `backends` | the spec's parts as they were written |
//! | `vars` | values of the author's own |
//! | `certificate(name)` | the file of a certificate: the fleet's of that name, or else one of the node's |
//! | `acme` | the rules by which a frontend answers issuers of certificates |
//! | `blocks` | the rule by which a frontend of mode http refuses blocked clients |
//!
//! What the author left out of the spec is not defined: ask with `is defined`, or give a `default`.

use hafleet_model::Spec;
use hafleet_model::report::NodeContext;
use hafleet_model::spec::{Finding, Findings};
use serde_json::json;

use super::acme::ANSWER_TO_ISSUERS;
use super::early::REFUSAL_OF_BLOCKED;
use crate::certificates::Held;
use crate::template::TemplateEngine;
use crate::template::{CertificateFiles, Template, TemplateError};

/// The text that the template `source` of `spec` amounts to on `node`.
///
/// # Errors
/// The fault, with its line in the template, at path `template`.
pub(super) fn expand(
    source: &str,
    spec: &Spec,
    node: &NodeContext,
    held: &Held,
    engine: &dyn TemplateEngine,
) -> Result<String, Findings> {
    let fleet = held.iter();
    let fleet = fleet.map(|held| (held.name().to_string(), held.path().to_owned()));
    let template = Template {
        source: source.to_owned(),
        variables: json!({
            "node": {
                "id": node.id.as_str(),
                "address": node.address.to_string(),
                "zone": node.zone,
                "certificate_dir": node.certificate_dir,
            },
            "fleet": node.fleet,
            "global": spec.global,
            "defaults": spec.defaults,
            "frontends": spec.frontends,
            "backends": spec.backends,
            "vars": spec.vars,
            "acme": ANSWER_TO_ISSUERS.join("\n"),
            "blocks": REFUSAL_OF_BLOCKED[0],
        }),
        certificates: Some(CertificateFiles {
            fleet: fleet.collect(),
            dir: node.certificate_dir.clone(),
        }),
    };
    template
        .expand(engine)
        .map_err(|error| finding(error).into())
}

fn finding(error: TemplateError) -> Finding {
    let message = match error.line {
        Some(line) => format!("line {line} of the template: {}", error.message),
        None => error.message,
    };
    Finding::new("template", message)
}
