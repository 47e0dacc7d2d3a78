//! The `if` or `unless` condition of a rule (Configuration Manual, section 7.2).
//!
//! A condition consists of *alternatives*, separated by `||`. An alternative is a list of *terms* that must all match.
//!
//! A dry run cannot reproduce some inputs, such as the time or a counter. Each such input is a *difference* between the
//! dry run and production. A term that reads none of them is *reproducible*.

use std::fmt;

use super::difference::{AclDifferences, DryRunDifference, InputClassifier};

/// A possibly negated ACL, either named or in braces.
#[derive(Debug, Clone)]
struct Term<'t> {
    words: Vec<&'t str>,
    difference: Option<DryRunDifference>,
}

#[derive(Debug, Clone)]
pub(super) struct Condition<'t> {
    is_unless: bool,
    /// A rule without a condition has one alternative without terms.
    alternatives: Vec<Vec<Term<'t>>>,
}

impl<'t> Condition<'t> {
    /// Splits a rule into its action and its condition. The action is all the `words` before `if` or `unless`.
    pub(super) fn split<'w>(
        words: &'w [&'t str],
        inputs: &InputClassifier<'_>,
        acls: &AclDifferences<'_>,
    ) -> (&'w [&'t str], Self) {
        let start = words
            .iter()
            .position(|word| ["if", "unless"].contains(word));
        let (action, condition) = words.split_at(start.unwrap_or(words.len()));

        let mut alternatives = Vec::new();
        let mut terms = Vec::new();
        let mut term_words = Vec::new();
        for word in condition.iter().skip(1) {
            if term_words.is_empty() && ["||", "or"].contains(word) {
                alternatives.push(std::mem::take(&mut terms));
                continue;
            }
            term_words.push(*word);
            let unnegated = term_words.iter().map(|word| word.trim_start_matches('!'));
            let unnegated: Vec<_> = unnegated.skip_while(|word| word.is_empty()).collect();
            let difference = match unnegated.as_slice() {
                ["{", body @ .., "}"] => inputs.classify_acl(body),
                // The term is not complete yet: it is a lone `!`, or its brace is still open.
                [] | ["{", ..] => continue,
                [name, ..] => acls.get(name).copied(),
            };
            let words = std::mem::take(&mut term_words);
            terms.push(Term { words, difference });
        }
        alternatives.push(terms);
        let condition = Self {
            is_unless: condition.first() == Some(&"unless"),
            alternatives,
        };
        (action, condition)
    }

    /// Returns at most one difference per alternative, paired with the words of that alternative's reproducible terms.
    /// The difference affects only requests that match those terms. For example, in `if { path /a } { date gt 5 }`, the
    /// time affects only requests for `/a`.
    ///
    /// `action_difference` is set if the action itself reads an unreproducible input. It applies to every alternative.
    pub(super) fn differences(
        &self,
        action_difference: Option<DryRunDifference>,
    ) -> Vec<(DryRunDifference, Vec<&'t str>)> {
        // With `unless`, the terms select the requests that skip the action, so they cannot narrow `action_difference`.
        // Return it without terms, so that it is reported for all requests.
        if self.is_unless
            && let Some(action_difference) = action_difference
        {
            return vec![(action_difference, Vec::new())];
        }
        let differences = self.alternatives.iter().filter_map(|terms| {
            // Choose `Destination` only if it is the only difference. It is not reported for requests that specify
            // their destination, so choosing it could hide the other differences.
            let kinds = terms
                .iter()
                .filter_map(|term| term.difference)
                .chain(action_difference);
            let kind = kinds.min_by_key(|kind| *kind == DryRunDifference::Destination)?;
            Some((kind, reproducible_words(terms)))
        });
        differences.collect()
    }

    /// Removes the alternatives that match only a random percentage of requests, so that results are repeatable.
    /// Returns whether it removed any.
    pub(super) fn remove_percentages(&mut self) -> bool {
        let is_percentage = |term: &Term<'_>| term.difference == Some(DryRunDifference::Percentage);
        let count = self.alternatives.len();
        self.alternatives
            .retain(|terms| !terms.iter().any(is_percentage));
        self.alternatives.len() < count
    }

    /// Prevents the rule from applying if the ACL `name` matches. `negated_name` is `!name`.
    pub(super) fn exclude(&mut self, name: &'t str, negated_name: &'t str) {
        let term = |word| Term {
            words: vec![word],
            difference: None,
        };

        // `unless A` becomes `unless name || A`, and `if A || B` becomes `if !name A || !name B`.
        match self.is_unless {
            true => self.alternatives.insert(0, vec![term(name)]),
            false => {
                for terms in &mut self.alternatives {
                    terms.insert(0, term(negated_name));
                }
            }
        }
    }
}

/// Returns the words of the reproducible `terms`, for a probe rule that detects which requests match them.
///
/// If any term sets a variable, the terms after the first unreproducible term are omitted too. They might read a
/// variable that the probe has not set, or set one that the original rule would not.
fn reproducible_words<'t>(terms: &[Term<'t>]) -> Vec<&'t str> {
    let mut all_words = terms.iter().flat_map(|term| &term.words);
    let sets_variable = all_words.any(|word| word.contains("set-var("));
    let mut words = Vec::new();
    for term in terms {
        if term.difference.is_none() {
            words.extend_from_slice(&term.words);
        } else if sets_variable {
            break;
        }
    }
    words
}

impl fmt::Display for Condition<'_> {
    /// Formats the condition with a leading space, or as nothing if the rule is unconditional.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let keyword = if self.is_unless { "unless" } else { "if" };
        let alternatives = self.alternatives.iter().map(|terms| {
            let terms: Vec<_> = terms.iter().map(|term| term.words.join(" ")).collect();
            terms.join(" ")
        });
        let alternatives: Vec<_> = alternatives.collect();
        match alternatives.as_slice() {
            [] => write!(f, " {keyword} {{ always_false }}"),
            [only] if only.is_empty() => Ok(()),
            _ => write!(f, " {keyword} {}", alternatives.join(" || ")),
        }
    }
}
