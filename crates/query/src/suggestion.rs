//! What to say of a name that is not known.

/// The name that was probably meant, or else all if they are few, or else where they `are`.
pub(crate) fn suggestion(wrong: &str, known: &[&str], are: &str) -> String {
    let distance =
        |name: &&&str| strsim::damerau_levenshtein(&wrong.to_lowercase(), &name.to_lowercase());
    // What is much longer or shorter is not meant, and would take long to compare.
    let alike = known
        .iter()
        .filter(|name| name.len().abs_diff(wrong.len()) <= 8);
    let nearest = alike.min_by_key(distance);
    match nearest {
        Some(name) if distance(&name) <= (wrong.len() / 2).min(2) => {
            format!("did you mean {name}?")
        }
        _ if known.len() <= 20 => format!("expected one of {}", known.join(", ")),
        _ => are.to_owned(),
    }
}
