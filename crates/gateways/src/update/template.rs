//! Renders the HAProxy configuration of `hafleet compat update` from a template and the EC2 instances. Templates use
//! Jinja or Mako. Mako is supported because the command replaces haproxy-autoscale, which used Mako templates.

use std::collections::BTreeMap;
use std::path::Path;

use hafleet_aws::Instance;
use hafleet_haproxy::Sandbox;
use hafleet_haproxy::template as engine;
use serde::Serialize;

use super::inventory::Inventory;
use super::{UpdateError, UpdateErrorKind, mako};

const BUILT_IN_TEMPLATE: &str = include_str!("default.cfg.j2");

#[derive(Debug)]
pub struct Template {
    name: String,
    text: String,
}

/// The variables that a template can use. `groups` has the instances of each security group.
#[derive(Debug, Serialize)]
struct Context<'a> {
    instances: Vec<TemplateInstance<'a>>,
    groups: BTreeMap<&'a str, Vec<TemplateInstance<'a>>>,
}

#[derive(Debug, Serialize)]
struct TemplateInstance<'a> {
    id: &'a str,
    region: &'a str,
    zone: Option<&'a str>,
    vpc: Option<&'a str>,
    private_ip: Option<String>,
    public_ip: Option<String>,
    ipv6: Vec<String>,
    security_groups: Vec<&'a str>,
    auto_scaling_group: Option<&'a str>,
    tags: BTreeMap<&'a str, &'a str>,
}

impl Template {
    /// Creates a template from the contents of `file`, removing a byte order mark if present.
    pub fn new(file: &Path, text: String) -> Self {
        Self {
            name: file.display().to_string(),
            text: match text.strip_prefix('\u{feff}') {
                Some(rest) => rest.to_owned(),
                None => text,
            },
        }
    }

    /// Returns the default template: one HTTP frontend and one backend on port 80.
    pub fn built_in() -> Self {
        Self {
            name: "the built-in template".to_owned(),
            text: BUILT_IN_TEMPLATE.to_owned(),
        }
    }

    /// Returns whether this is the built-in template and no instance has a private IPv4 address. The configuration
    /// would then have no servers.
    pub(super) fn would_have_no_servers(&self, inventory: &Inventory) -> bool {
        let mut instances = inventory.instances.iter();
        self.text == BUILT_IN_TEMPLATE && instances.all(|instance| instance.private_ip.is_none())
    }

    /// Renders the configuration deterministically. A Mako template is first translated to Jinja, the native syntax.
    pub(super) fn render(
        &self,
        inventory: &Inventory,
        sandbox: &Sandbox,
        warn: fn(&str),
    ) -> Result<String, UpdateError> {
        warn_about_unsafe_tags(&inventory.instances, warn);
        let source = match mako::is_mako(&self.text) {
            false => self.text.clone(),
            true => {
                let groups: Vec<_> = inventory.groups.keys().map(String::as_str).collect();
                mako::translate(&self.text, &groups).map_err(|error| {
                    let mako::TranslateError { line, message } = error;
                    UpdateError::invalid(format_args!("{}:{line}: {message}", self.name))
                })?
            }
        };
        let template = engine::Template {
            source,
            variables: serde_json::to_value(Context::new(inventory))
                .map_err(|error| UpdateError::new(UpdateErrorKind::Failed, error))?,
            certificates: None,
        };
        template.expand(sandbox).map_err(|error| {
            let line_suffix = error.line.map(|line| format!(":{line}"));
            let line_suffix = line_suffix.unwrap_or_default();
            UpdateError::invalid(format_args!("{}{line_suffix}: {error}", self.name))
        })
    }
}

impl<'a> Context<'a> {
    fn new(inventory: &'a Inventory) -> Self {
        let groups = inventory.groups.iter();
        Self {
            instances: inventory.instances.iter().map(template_instance).collect(),
            groups: groups
                .map(|(group, instances)| {
                    (
                        group.as_str(),
                        instances.iter().map(template_instance).collect(),
                    )
                })
                .collect(),
        }
    }
}

fn template_instance(instance: &Instance) -> TemplateInstance<'_> {
    TemplateInstance {
        id: &instance.id,
        region: &instance.region,
        zone: instance.zone.as_deref(),
        vpc: instance.vpc.as_deref(),
        private_ip: instance.private_ip.map(|ip| ip.to_string()),
        public_ip: instance.public_ip.map(|ip| ip.to_string()),
        ipv6: instance.ipv6.iter().map(ToString::to_string).collect(),
        security_groups: instance
            .security_groups
            .iter()
            .map(|group| group.name.as_str())
            .collect(),
        auto_scaling_group: instance.auto_scaling_group(),
        tags: safe_tags(instance),
    }
}

/// Omits tags that contain control characters. Otherwise anyone who may tag instances could inject configuration lines.
fn safe_tags(instance: &Instance) -> BTreeMap<&str, &str> {
    let tags = instance.tags.iter().filter(is_safe_tag);
    tags.map(|(tag, value)| (tag.as_str(), value.as_str()))
        .collect()
}

fn is_safe_tag((tag, value): &(&String, &String)) -> bool {
    !tag.contains(char::is_control) && !value.contains(char::is_control)
}

fn warn_about_unsafe_tags(instances: &[Instance], warn: fn(&str)) {
    for instance in instances {
        for (tag, _) in instance.tags.iter().filter(|tag| !is_safe_tag(tag)) {
            warn(&format!(
                "the tag {tag:?} of {} contains control characters and is ignored",
                instance.id
            ));
        }
    }
}

#[cfg(test)]
#[path = "template_tests.rs"]
mod tests;
