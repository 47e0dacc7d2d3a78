//! Encryption of a backup's secrets. The format is [age](https://age-encryption.org/v1), so operators can manage the
//! keys and inspect a backup with standard tools. Agents only encrypt, and only the CLI decrypts.
//!
//! In age's terms, a *recipient* is a public key, and an *identity* is a private key.

#![expect(
    deprecated,
    reason = "the age crate deprecates X25519 keys, but age before 1.3, as in Debian 12, has no others"
)]

use std::io::{self, Read as _, Write as _};

use age::armor::{ArmoredReader, ArmoredWriter, Format};
use age::{DecryptError, Decryptor, Encryptor, IdentityFile, Recipient, pq, x25519};
use aws_lc_rs::agreement::{PrivateKey, UnparsedPublicKey, X25519, agree};
use hafleet_model::secrets::Confidential;

/// Limits the cost of validating a spec, because validation performs a key agreement with each recipient.
const MAX_RECIPIENTS: usize = 100;
const BECH32_SYMBOLS: &str = "qpzry9x8gf2tvdw0s3jn54khce6mua7l";
const BECH32_CHECKSUM_LEN: usize = 6;

/// An encryption or decryption error. It never quotes a recipient, in case the user pasted a private key by mistake.
#[derive(Debug, thiserror::Error)]
pub enum BackupKeyError {
    #[error(
        "recipient {} is not an age public key; use the `age1…` key that `age-keygen` prints",
        .index + 1
    )]
    InvalidRecipient { index: usize },
    #[error("there are more than {MAX_RECIPIENTS} recipients; remove some")]
    TooManyRecipients,
    #[error("cannot encrypt the secrets: {0}")]
    Encrypt(String),
    #[error("not an unencrypted age identity file; use the file that `age-keygen` wrote")]
    InvalidIdentity,
    #[error("this key cannot decrypt the backup; use the key of a recipient in the backup's spec")]
    WrongKey,
    #[error("cannot decrypt the secrets: {0}")]
    Decrypt(String),
}

fn parse_recipient(text: &str) -> Option<Box<dyn Recipient>> {
    if let Ok(recipient) = text.parse::<pq::Recipient>() {
        return Some(Box::new(recipient));
    }
    let recipient = text.parse::<x25519::Recipient>().ok()?;
    check_key_agreement(&recipient)?;
    Some(Box::new(recipient))
}

/// Returns `None` if `recipient` is a low-order point. Such a point is never a real public key, and encrypting to it
/// makes the `age` crate panic.
fn check_key_agreement(recipient: &x25519::Recipient) -> Option<()> {
    // A key agreement with a low-order point fails. Decode the raw public key from its Bech32 text, and try one.
    let text = recipient.to_string();
    let symbols = text.get("age1".len()..text.len().checked_sub(BECH32_CHECKSUM_LEN)?)?;
    let mut bech32 = data_encoding::Specification::new();
    bech32.symbols.push_str(BECH32_SYMBOLS);
    let public_key = bech32.encoding().ok()?.decode(symbols.as_bytes()).ok()?;
    let public_key = UnparsedPublicKey::new(&X25519, public_key);
    let private_key = PrivateKey::generate(&X25519).ok()?;
    agree(&private_key, public_key, (), |_| Ok(())).ok()
}

/// Encrypts `plaintext` to all `recipients`, and returns an ASCII-armored age file.
///
/// # Errors
/// Fails if `recipients` is empty or too long, has an invalid key, or mixes post-quantum and X25519 keys.
pub fn encrypt(recipients: &[String], plaintext: &str) -> Result<String, BackupKeyError> {
    if recipients.len() > MAX_RECIPIENTS {
        return Err(BackupKeyError::TooManyRecipients);
    }
    let recipients = recipients.iter().enumerate().map(|(index, text)| {
        parse_recipient(text).ok_or(BackupKeyError::InvalidRecipient { index })
    });
    let recipients = recipients.collect::<Result<Vec<_>, _>>()?;
    let encryptor = Encryptor::with_recipients(recipients.iter().map(AsRef::as_ref));
    let encryptor = encryptor.map_err(|error| BackupKeyError::Encrypt(error.to_string()))?;
    let write = || -> io::Result<String> {
        let armor = ArmoredWriter::wrap_output(Vec::new(), Format::AsciiArmor)?;
        let mut writer = encryptor.wrap_output(armor)?;
        writer.write_all(plaintext.as_bytes())?;
        String::from_utf8(writer.finish()?.finish()?).map_err(io::Error::other)
    };
    write().map_err(|error| BackupKeyError::Encrypt(error.to_string()))
}

/// Decrypts the output of [`encrypt`] with any key in `identity_file`.
///
/// # Errors
/// Fails if the identity file is invalid or has no matching key, or if `armored` is corrupt.
pub fn decrypt(identity_file: &[u8], armored: &str) -> Result<Confidential, BackupKeyError> {
    let file = IdentityFile::from_buffer(identity_file).ok();
    let identities = file.and_then(|file| file.into_identities().ok());
    let identities = identities.ok_or(BackupKeyError::InvalidIdentity)?;
    let read = || -> Result<Confidential, DecryptError> {
        let decryptor = Decryptor::new_buffered(ArmoredReader::new(armored.as_bytes()))?;
        let identities = identities.iter().map(|identity| identity.as_ref() as _);
        // Preallocate the buffer, because a reallocation would leave a copy of the secrets in memory.
        let mut plaintext = String::with_capacity(armored.len());
        decryptor
            .decrypt(identities)?
            .read_to_string(&mut plaintext)?;
        Ok(Confidential::new(plaintext))
    };
    read().map_err(|error| match error {
        DecryptError::NoMatchingKeys => BackupKeyError::WrongKey,
        error => BackupKeyError::Decrypt(error.to_string()),
    })
}

#[cfg(test)]
mod tests {
    use age::secrecy::ExposeSecret as _;

    use super::*;

    /// Returns a new identity file and its recipient.
    fn key_pair() -> (String, String) {
        let identity = x25519::Identity::generate();
        let file = format!("# a comment\n{}\n", identity.to_string().expose_secret());
        (file, identity.to_public().to_string())
    }

    #[test]
    fn only_recipients_can_decrypt() {
        let (first_identity, first_recipient) = key_pair();
        let (second_identity, second_recipient) = key_pair();
        let (other_identity, other_recipient) = key_pair();
        let armored = encrypt(&[first_recipient, second_recipient], "secret").unwrap();
        for identity in [first_identity, second_identity] {
            let plaintext = decrypt(identity.as_bytes(), &armored).unwrap();
            assert_eq!(plaintext.expose(), "secret");
        }
        let error = decrypt(other_identity.as_bytes(), &armored).unwrap_err();
        assert!(matches!(error, BackupKeyError::WrongKey), "{error}");
        let error = decrypt(other_recipient.as_bytes(), &armored).unwrap_err();
        assert!(matches!(error, BackupKeyError::InvalidIdentity), "{error}");
    }

    #[test]
    fn post_quantum_keys_work_but_cannot_be_mixed_with_x25519() {
        let identity = pq::Identity::generate();
        let (_, x25519_recipient) = key_pair();
        let recipients = [identity.to_public().to_string(), x25519_recipient];
        assert!(encrypt(&recipients, "secret").is_err());
        let armored = encrypt(&recipients[..1], "secret").unwrap();
        let plaintext = decrypt(identity.to_string().expose_secret().as_bytes(), &armored);
        assert_eq!(plaintext.unwrap().expose(), "secret");
    }

    #[test]
    fn low_order_recipient_is_rejected() {
        for text in [
            "age1qqqqqqqqqqqqqqqqqqqqqqqqqqqqqqqqqqqqqqqqqqqqqqqqqqqq5cu47z",
            "age1ur4h5lpmgxu2u9jku0a0r87ydtdqnr0tnsetrlvxvgz3vh6fhqqqzyt4v9",
        ] {
            assert!(text.parse::<x25519::Recipient>().is_ok());
            assert!(encrypt(&[text.to_owned()], "").is_err());
        }
    }

    #[test]
    fn error_does_not_leak_a_private_key_given_as_recipient() {
        let (identity, recipient) = key_pair();
        let error = encrypt(&[recipient, identity], "").unwrap_err().to_string();
        assert!(error.starts_with("recipient 2 "), "{error}");
        assert!(!error.contains("SECRET"), "{error}");
    }
}
