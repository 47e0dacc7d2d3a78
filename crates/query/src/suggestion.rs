//! "Did you mean" hints for unknown names.

const MAX_LENGTH_DIFFERENCE: usize = 8;
const MAX_LISTED_CANDIDATES: usize = 20;

/// Suggests the candidate that is closest to `input`. If no candidate is close, the hint lists all candidates.
/// `fallback` replaces that list if it would be too long.
pub(crate) fn suggestion(input: &str, candidates: &[&str], fallback: &str) -> String {
    let distance =
        |name: &&&str| strsim::damerau_levenshtein(&input.to_lowercase(), &name.to_lowercase());
    // Skip candidates of a very different length, which cannot match and are slow to compare.
    let similar_length = candidates
        .iter()
        .filter(|name| name.len().abs_diff(input.len()) <= MAX_LENGTH_DIFFERENCE);
    let nearest = similar_length.min_by_key(distance);
    match nearest {
        // Allow up to two typos, and fewer in a short name.
        Some(name) if distance(&name) <= (input.len() / 2).min(2) => {
            format!("did you mean {name}?")
        }
        _ if candidates.len() <= MAX_LISTED_CANDIDATES => {
            format!("expected one of {}", candidates.join(", "))
        }
        _ => fallback.to_owned(),
    }
}
