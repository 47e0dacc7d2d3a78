//! Ordering of a certificate chain: the leaf first, then each issuer.

use std::cmp::Reverse;

use super::BundleError;
use super::details::{self, ChainLinks};
use super::sections::Certificate;

/// Certificates in the order that TLS clients expect (RFC 8446, section 4.4.2).
pub(super) struct OrderedChain<'c> {
    pub(super) leaf: &'c Certificate,
    pub(super) chain: Vec<&'c Certificate>,
    /// Certificates that are left out of the chain: extra (cross-signed) certificates of its CAs, and their issuers.
    pub(super) redundant: Vec<&'c Certificate>,
}

/// A certificate that has not been placed in the chain yet. `links` has the fields that identify its issuer.
struct Candidate<'c> {
    certificate: &'c Certificate,
    links: ChainLinks,
}

/// Builds the chain, starting from the leaf certificate that has `public_key`. Fails if any certificate is unrelated to
/// that chain. If a CA has two certificates, for example through cross-signing, uses the one that expires later.
pub(super) fn order<'c>(
    certificates: &'c [Certificate],
    public_key: &[u8],
) -> Result<OrderedChain<'c>, BundleError> {
    let mut remaining = Vec::new();
    for certificate in certificates {
        let links = details::parse_links(&certificate.der)?;
        remaining.push(Candidate { certificate, links });
    }
    let leaves: Vec<_> = (0..remaining.len())
        .filter(|index| remaining[*index].links.public_key == public_key)
        .collect();
    let leaf_index = match leaves.as_slice() {
        [] => {
            let subjects = join_subjects(&remaining)?;
            return Err(BundleError::WrongKey { subjects });
        }
        [index] => *index,
        many => return Err(BundleError::MultipleLeaves { count: many.len() }),
    };
    let Candidate {
        certificate: leaf,
        mut links,
    } = remaining.remove(leaf_index);

    let mut chain = Vec::new();
    let mut related_cas = Vec::new();
    // Walk from the leaf towards the root. Choose the issuer that expires last, or on a tie the first in the input.
    loop {
        let signers = (0..remaining.len()).filter(|index| {
            let signer = &remaining[*index].links;
            is_signer(signer, &links) && !signer.is_same_ca(&links)
        });
        let Some(index) = signers
            .max_by_key(|index| (remaining[*index].links.not_after_unix_secs, Reverse(*index)))
        else {
            break;
        };
        let signer = remaining.remove(index);
        chain.push(signer.certificate);
        related_cas.push(signer.links.clone());
        links = signer.links;
    }

    // Collect the extra certificates of the chain's CAs, and their issuers. Any other certificate is unrelated.
    let mut redundant = Vec::new();
    while let Some(index) = remaining.iter().position(|other| {
        related_cas
            .iter()
            .any(|ca| other.links.is_same_ca(ca) || is_signer(&other.links, ca))
    }) {
        let alternative = remaining.remove(index);
        redundant.push(alternative.certificate);
        related_cas.push(alternative.links);
    }
    if remaining.is_empty() {
        return Ok(OrderedChain {
            leaf,
            chain,
            redundant,
        });
    }
    let subjects = join_subjects(&remaining)?;
    Err(BundleError::Unrelated { subjects })
}

/// Returns whether `signer` issued the certificate of `links`, without verifying the signature. Names alone cannot
/// distinguish a CA's old and new keys, so the key identifiers must also match if both are present.
fn is_signer(signer: &ChainLinks, links: &ChainLinks) -> bool {
    let name_matches = signer.subject == links.issuer;
    let key_matches = match (&signer.key_id, &links.issuer_key_id) {
        (Some(id), Some(expected)) => id == expected,
        _ => true,
    };
    name_matches && key_matches
}

fn join_subjects(candidates: &[Candidate<'_>]) -> Result<String, BundleError> {
    let subject = |candidate: &Candidate<'_>| {
        details::parse_details(&candidate.certificate.der).map(|details| details.subject)
    };
    let subjects: Vec<_> = candidates.iter().map(subject).collect::<Result<_, _>>()?;
    Ok(subjects.join("; "))
}
