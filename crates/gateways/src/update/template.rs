//! From instances to the text of a configuration.

use std::collections::BTreeMap;
use std::path::Path;

use hafleet_aws::Instance;
use hafleet_haproxy::Sandbox;
use hafleet_haproxy::template as engine;
use serde::Serialize;

use super::ask::Found;
use super::{Kind, UpdateError, mako};

const BUILT_IN: &str = include_str!("default.cfg.j2");

/// A template and the name that errors call it by.
#[derive(Debug)]
pub struct Template {
    name: String,
    text: String,
}

/// What templates see.
#[derive(Debug, Serialize)]
struct Context<'a> {
    instances: Vec<Shown<'a>>,
    groups: BTreeMap<&'a str, Vec<Shown<'a>>>,
}

/// An instance as templates see it.
#[derive(Debug, Serialize)]
struct Shown<'a> {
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
    /// What `file` holds.
    pub fn new(file: &Path, text: String) -> Self {
        Self {
            name: file.display().to_string(),
            text: match text.strip_prefix('\u{feff}') {
                Some(rest) => rest.to_owned(),
                None => text,
            },
        }
    }

    /// One frontend, one backend, HTTP on port 80.
    pub fn built_in() -> Self {
        Self {
            name: "the template that is built in".to_owned(),
            text: BUILT_IN.to_owned(),
        }
    }

    /// Returns whether this is the built-in template and can use none of the instances.
    pub(super) fn would_have_no_servers(&self, found: &Found) -> bool {
        let mut instances = found.instances.iter();
        self.text == BUILT_IN && instances.all(|instance| instance.private_ip.is_none())
    }

    /// The configuration. The same instances give the same bytes. Templates are those of specs, with other variables, or
    /// Mako's.
    pub(super) fn render(
        &self,
        found: &Found,
        sandbox: &Sandbox,
        warn: fn(&str),
    ) -> Result<String, UpdateError> {
        warn_of_tags(&found.instances, warn);
        let source = match mako::is_mako(&self.text) {
            false => self.text.clone(),
            true => {
                let groups: Vec<_> = found.groups.keys().map(String::as_str).collect();
                mako::translate(&self.text, &groups).map_err(|fault| {
                    let mako::Fault { line, message } = fault;
                    UpdateError::invalid(format_args!("{}:{line}: {message}", self.name))
                })?
            }
        };
        let template = engine::Template {
            source,
            variables: serde_json::to_value(Context::of(found))
                .map_err(|error| UpdateError::new(Kind::Failed, error))?,
            certificates: None,
        };
        template.expand(sandbox).map_err(|error| {
            let line = error.line.map(|line| format!(":{line}"));
            let line = line.unwrap_or_default();
            UpdateError::invalid(format_args!("{}{line}: {error}", self.name))
        })
    }
}

impl<'a> Context<'a> {
    fn of(found: &'a Found) -> Self {
        let groups = found.groups.iter();
        Self {
            instances: found.instances.iter().map(show).collect(),
            groups: groups
                .map(|(group, instances)| (group.as_str(), instances.iter().map(show).collect()))
                .collect(),
        }
    }
}

fn show(instance: &Instance) -> Shown<'_> {
    Shown {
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
        tags: tags(instance),
    }
}

/// The tags, without those that would be more than one line of a configuration: whoever may tag instances may not write
/// HAProxy's configuration.
fn tags(instance: &Instance) -> BTreeMap<&str, &str> {
    let tags = instance.tags.iter().filter(is_one_line);
    tags.map(|(tag, value)| (tag.as_str(), value.as_str()))
        .collect()
}

fn is_one_line((tag, value): &(&String, &String)) -> bool {
    !tag.contains(char::is_control) && !value.contains(char::is_control)
}

fn warn_of_tags(instances: &[Instance], warn: fn(&str)) {
    for instance in instances {
        for (tag, _) in instance.tags.iter().filter(|tag| !is_one_line(tag)) {
            warn(&format!(
                "the tag {tag:?} of {} has control characters and is left out",
                instance.id
            ));
        }
    }
}

#[cfg(test)]
#[path = "template_tests.rs"]
mod tests;
