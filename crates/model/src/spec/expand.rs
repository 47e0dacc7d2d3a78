//! Rewrites a spec and its parts without presets and shorthands, so that release 0.5.0 accepts them.

use std::collections::BTreeMap;
use std::sync::Arc;

use serde::Serialize;
use serde_json::{Value, json};

use super::{
    Backend, Diagnostic, Diagnostics, LoadedSpec, MAX_SPEC_VALUES, PartId, Retries, Spec,
    expand_server_strings, https, load, load_part, parse_yaml,
};
use crate::report::Capability;

/// The texts of a spec and its parts, with explicit fields instead of presets and shorthands.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct ExpandedSpec {
    pub spec: String,
    pub parts: BTreeMap<PartId, String>,
    /// The remaining fields that 0.5.0 rejects, such as `backends[].websocket_proto`.
    pub newer_fields: Vec<NewerField>,
    /// The backends that keep `resilient: true`, because no fields can express the preset beside their `raw` lines.
    pub resilient_backends: Vec<String>,
}

/// A field that prevents a downgrade to 0.5.0.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct NewerField {
    /// The part that has the field, or `None` for the spec.
    pub part: Option<PartId>,
    pub field: String,
}

impl LoadedSpec {
    /// Expands the `https` and `resilient` presets and the server strings, in the spec and in its merged parts. A text
    /// that has none of them is returned unchanged. Other texts lose their comments.
    ///
    /// # Errors
    /// Fails if the result is not a valid spec, as when a TLS bind has only teams' certificates.
    pub fn expand(&self) -> Result<ExpandedSpec, Diagnostics> {
        let backends = self.spec.backends.iter();
        let backends: BTreeMap<_, _> = backends.map(|backend| (&*backend.name, backend)).collect();
        let (mut newer_fields, mut resilient_backends) = (Vec::new(), Vec::new());
        let mut rewrite = |text: &str, part: Option<&PartId>, expand_https: &dyn Fn(&mut Value)| {
            let original = parse_yaml(text, MAX_SPEC_VALUES)?;
            let mut root = original.clone();
            expand_https(&mut root);
            expand_server_strings(&mut root);
            if let Some(Value::Object(defaults)) = root.get_mut("defaults") {
                defaults.shift_remove("resilient");
            }
            for fields in mappings(&mut root, "backends") {
                let name = fields.get("name").and_then(Value::as_str);
                if let Some(backend) = name.and_then(|name| backends.get(name))
                    && !expand_resilient(&self.spec, backend, fields)
                {
                    resilient_backends.push(backend.name.clone());
                }
            }
            let fields = match part {
                Some(_) => Capability::Spec06.fields_in_part(&root),
                None => Capability::Spec06.fields_in(&root).collect(),
            };
            newer_fields.extend(fields.into_iter().map(|field| NewerField {
                part: part.cloned(),
                field: field.trim_start_matches('.').to_owned(),
            }));
            Ok::<_, Diagnostics>(match root == original {
                true => text.to_owned(),
                false => to_text(&root),
            })
        };

        let spec = rewrite(self.text(), None, &|root| {
            https::expand(root);
            for frontend in mappings(root, "frontends") {
                frontend.shift_remove("https");
            }
        })?;
        let mut parts = BTreeMap::new();
        for part in self.parts() {
            let text = rewrite(part.text(), Some(part.id()), &|root| {
                let implied = self.implied_certificates().iter();
                for implied in implied.filter(|implied| implied.part.id() == part.id()) {
                    https::append(&mut root["certificates"], json!({"names": [implied.host]}));
                }
            })?;
            parts.insert(part.id().clone(), text);
        }

        check(&spec, &parts).map_err(|errors| {
            let message = format!("the spec has no valid form without presets: {errors}");
            Diagnostic::new("", message)
        })?;
        Ok(ExpandedSpec {
            spec,
            parts,
            newer_fields,
            resilient_backends,
        })
    }
}

type Fields = serde_json::Map<String, Value>;

/// Returns the mappings in the top-level list `key`.
fn mappings<'a>(root: &'a mut Value, key: &str) -> impl Iterator<Item = &'a mut Fields> + use<'a> {
    let list = root.get_mut(key).and_then(Value::as_array_mut);
    list.into_iter().flatten().filter_map(Value::as_object_mut)
}

/// Replaces `resilient` in `fields`, the untyped form of `backend`, with the fields that the preset implies. If those
/// fields would behave differently, sets `resilient: true` instead and returns `false`.
fn expand_resilient(spec: &Spec, backend: &Backend, fields: &mut Fields) -> bool {
    let mut preset = spec.resilience(backend);
    let mut explicit = backend.clone();
    explicit.resilient = Some(false);
    let before = json!(explicit);

    explicit.timeouts.connect = preset.connect_timeout;
    explicit.timeouts.queue = preset.queue_timeout;
    if let (None, Some(policy)) = (&explicit.retries, &mut preset.retries) {
        let defaults = Retries::default();
        explicit.retries = Some(Retries {
            on: Some(policy.on.clone()),
            budget: policy.budget.unwrap_or(defaults.budget),
            ..defaults
        });
        // Without sticky sessions, HAProxy selects another active server for each retry anyway.
        policy.redispatch = true;
    }
    explicit.eject_after = explicit.eject_after.or(preset.eject_after);
    explicit.fail_open = explicit.fail_open.or(preset.fail_open.then_some(true));
    // 0.5.0 rejects `eject_after` without fail-open.
    let is_accepted = preset.fail_open || preset.eject_after.is_none();
    if !is_accepted || spec.resilience(&explicit) != preset {
        fields.insert("resilient".to_owned(), true.into());
        return false;
    }
    fields.shift_remove("resilient");
    if let Value::Object(after) = json!(explicit) {
        fields.extend(
            after
                .into_iter()
                .filter(|(key, value)| before[key] != *value),
        );
    }
    true
}

/// Formats `root` as YAML, or as JSON if the YAML would not parse to the same value.
fn to_text(root: &Value) -> String {
    let is_exact =
        |text: &String| parse_yaml(text, MAX_SPEC_VALUES).is_ok_and(|read| read == *root);
    let yaml = serde_saphyr::to_string(root).ok().filter(is_exact);
    yaml.unwrap_or_else(|| format!("{root:#}\n"))
}

fn check(spec: &str, parts: &BTreeMap<PartId, String>) -> Result<(), Diagnostics> {
    let parts = parts.values().map(|text| load_part(text).map(Arc::new));
    let parts = parts.collect::<Result<Vec<_>, _>>()?;
    load(spec)?.with_parts(parts).map(drop)
}

#[cfg(test)]
#[path = "expand_tests.rs"]
mod tests;
