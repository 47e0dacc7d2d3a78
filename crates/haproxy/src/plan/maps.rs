//! Plans runtime changes to the HAProxy map files that route requests by host and path.

use std::collections::BTreeMap;

use super::step::MapRef;
use super::{PlanBuilder, RunningMap, Step};
use crate::render::RenderedMap;

/// Adds the steps that reconcile the `running` maps with `desired`, or returns the reason why a reload is required.
/// `is_unchanged` means that the configuration has not changed. Any difference is then *drift*, a change made outside
/// hafleet, and is reported.
///
/// `desired` lists the maps in dependency order. For example, a host's paths are added before the entry for the host.
/// Entries are removed in the reverse order.
pub(super) fn compare(
    builder: &mut PlanBuilder,
    running: &BTreeMap<String, RunningMap>,
    desired: &[RenderedMap],
    is_unchanged: bool,
) -> Result<(), String> {
    let mut removals = Vec::new();
    for map in desired {
        let Some(loaded) = running.get(&map.name) else {
            return Err(format!("HAProxy has not loaded map {}", map.name));
        };
        if loaded.entries == map.entries {
            continue;
        }
        let steps_before = builder.steps.len() + removals.len();
        let loaded_values: BTreeMap<&str, &str> = loaded
            .entries
            .iter()
            .map(|(key, value)| (key.as_str(), value.as_str()))
            .collect();
        // Replace the whole map if a manual edit has duplicated a key. Whether `del map` would delete one copy or all
        // depends on the HAProxy version.
        let has_duplicates = loaded_values.len() < loaded.entries.len();
        // `add map` can only append, so a map whose order matters is also replaced as a whole.
        if map.is_ordered || has_duplicates {
            builder.steps.push(Step::ReplaceMap {
                map: map_ref(map, loaded),
                entries: map.entries.clone(),
            });
        } else {
            compare_entries(
                &mut builder.steps,
                &mut removals,
                map,
                loaded,
                loaded_values,
            );
        }
        let differing = builder.steps.len() + removals.len() - steps_before;
        if is_unchanged && differing > 0 {
            let message = format!("map {}: {differing} entries were changed", map.name);
            builder.drift.push(message);
        }
    }
    builder.steps.extend(removals.into_iter().rev());
    Ok(())
}

fn map_ref(map: &RenderedMap, loaded: &RunningMap) -> MapRef {
    MapRef {
        name: map.name.clone(),
        id: loaded.id.clone(),
    }
}

/// Appends the new and changed entries of `map` to `steps`, and the entries that only HAProxy has to `removals`.
fn compare_entries(
    steps: &mut Vec<Step>,
    removals: &mut Vec<Step>,
    map: &RenderedMap,
    loaded: &RunningMap,
    mut loaded_values: BTreeMap<&str, &str>,
) {
    for (key, value) in &map.entries {
        let map = map_ref(map, loaded);
        let owned_key = key.clone();
        let owned_value = value.clone();
        match loaded_values.remove(key.as_str()) {
            Some(loaded_value) if loaded_value == value => {}
            Some(_) => steps.push(Step::SetEntry {
                map,
                key: owned_key,
                value: owned_value,
            }),
            None => steps.push(Step::AddEntry {
                map,
                key: owned_key,
                value: owned_value,
            }),
        }
    }
    // The keys that remain in `loaded_values` are no longer desired. The caller reverses `removals`, so a prefix is
    // removed before the longer keys that start with it, and never gets their requests.
    removals.extend(
        loaded_values
            .into_keys()
            .rev()
            .map(|key| Step::RemoveEntry {
                map: map_ref(map, loaded),
                key: key.to_owned(),
            }),
    );
}
