//! Ordering of a certificate chain: the leaf first, then each issuer.

use super::BundleError;
use super::details::{self, ChainLinks};
use super::sections::Certificate;

/// Certificates in the order that TLS clients expect (RFC 8446, section 4.4.2).
pub(super) struct OrderedChain<'c> {
    pub(super) leaf: &'c Certificate,
    pub(super) chain: Vec<&'c Certificate>,
    /// Alternative (cross-signed) certificates of CAs in the chain, and their issuers.
    pub(super) redundant: Vec<&'c Certificate>,
}

/// Builds the chain from the leaf that has `public_key`, and fails if a certificate is unrelated to it. If a CA appears
/// twice, such as when an older CA cross-signed it, the chain uses the certificate that expires later.
pub(super) fn order<'c>(
    certificates: &'c [Certificate],
    public_key: &[u8],
) -> Result<OrderedChain<'c>, BundleError> {
    let mut remaining = Vec::new();
    for certificate in certificates {
        remaining.push((certificate, details::parse_links(&certificate.der)?));
    }
    let leaves: Vec<_> = (0..remaining.len())
        .filter(|index| remaining[*index].1.public_key == public_key)
        .collect();
    let index = match leaves.as_slice() {
        [] => {
            let subjects = subjects(&remaining)?;
            return Err(BundleError::WrongKey { subjects });
        }
        [index] => *index,
        many => return Err(BundleError::MultipleLeaves { count: many.len() }),
    };
    let (leaf, mut links) = remaining.remove(index);
    let mut chain = Vec::new();
    let mut cas = Vec::new();
    // Follow the issuers upwards. Prefer the latest expiry, then the earliest in the input.
    loop {
        let signers = (0..remaining.len()).filter(|index| {
            let signer = &remaining[*index].1;
            is_signer(signer, &links) && !signer.is_same_ca(&links)
        });
        let Some(index) =
            signers.max_by_key(|index| (remaining[*index].1.not_after, usize::MAX - index))
        else {
            break;
        };
        let (signer, signer_links) = remaining.remove(index);
        chain.push(signer);
        cas.push(signer_links.clone());
        links = signer_links;
    }
    // Set aside other certificates of the chain's CAs, and their issuers. Anything left after that is unrelated.
    let mut redundant = Vec::new();
    while let Some(index) = remaining.iter().position(|(_, other)| {
        let mut chain_cas = cas.iter();
        chain_cas.any(|ca| other.is_same_ca(ca) || is_signer(other, ca))
    }) {
        let (duplicate, duplicate_links) = remaining.remove(index);
        redundant.push(duplicate);
        cas.push(duplicate_links);
    }
    if remaining.is_empty() {
        return Ok(OrderedChain {
            leaf,
            chain,
            redundant,
        });
    }
    let subjects = subjects(&remaining)?;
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

fn subjects(certificates: &[(&Certificate, ChainLinks)]) -> Result<String, BundleError> {
    let subject = |(certificate, _): &(&Certificate, ChainLinks)| {
        details::parse_details(&certificate.der).map(|details| details.subject)
    };
    let subjects: Vec<_> = certificates.iter().map(subject).collect::<Result<_, _>>()?;
    Ok(subjects.join("; "))
}
