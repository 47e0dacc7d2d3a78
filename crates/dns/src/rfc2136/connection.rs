//! DNS over TCP: length-prefixed messages (RFC 1035 section 4.2.2), signed and verified with an optional TSIG key.

use std::net::SocketAddr;
use std::time::{SystemTime, UNIX_EPOCH};
use std::{fmt, io};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use hickory_proto::op::{Message, ResponseCode};
use hickory_proto::rr::rdata::tsig::TsigAlgorithm;
use hickory_proto::rr::{TSigVerifier, TSigner};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;

use super::parse_fqdn;

/// A connection to a name server, for one request.
pub(super) struct Connection {
    stream: TcpStream,
    signer: Option<TSigner>,
    verifier: Option<TSigVerifier>,
    /// The ID of the request, which every response must repeat.
    id: u16,
}

/// A failure to obtain an authentic response.
#[derive(Debug, thiserror::Error)]
pub(super) enum ConnectionError {
    #[error(transparent)]
    Io(#[from] io::Error),
    #[error("cannot encode the request: {0}")]
    Encode(hickory_proto::ProtoError),
    #[error("cannot decode the response: {0}")]
    Decode(hickory_proto::serialize::binary::DecodeError),
    #[error("the response has an invalid signature: {0}")]
    Signature(hickory_proto::ProtoError),
    #[error("the response ID does not match the request")]
    IdMismatch,
}

impl Connection {
    pub(super) async fn connect(server: SocketAddr, key: Option<&UpdateKey>) -> io::Result<Self> {
        Ok(Self {
            stream: TcpStream::connect(server).await?,
            signer: key.map(|key| key.signer().clone()),
            verifier: None,
            id: 0,
        })
    }

    pub(super) async fn send(&mut self, mut request: Message) -> Result<(), ConnectionError> {
        self.id = request.id;
        if let Some(signer) = &self.signer {
            let signed = request.finalize(signer, unix_time());
            self.verifier = signed.map_err(ConnectionError::Encode)?;
        }
        let bytes = request.to_vec().map_err(ConnectionError::Encode)?;
        let length = u16::try_from(bytes.len())
            .map_err(|_| ConnectionError::Encode("message is longer than 65535 bytes".into()))?;
        let framed = [&length.to_be_bytes(), bytes.as_slice()].concat();
        Ok(self.stream.write_all(&framed).await?)
    }

    pub(super) async fn receive(&mut self) -> Result<Message, ConnectionError> {
        let length = self.stream.read_u16().await?;
        let mut bytes = vec![0; usize::from(length)];
        self.stream.read_exact(&mut bytes).await?;
        let response = Message::from_vec(&bytes).map_err(ConnectionError::Decode)?;
        if response.id != self.id {
            return Err(ConnectionError::IdMismatch);
        }
        // Verify the signature of every response except `NOTAUTH`. A server sends `NOTAUTH` if it rejects the request's
        // signature, and cannot always sign that response (RFC 8945 section 5.3.2). The exception is safe, because a
        // forged `NOTAUTH` can only make this request fail.
        if let Some(verifier) = &mut self.verifier
            && response.response_code != ResponseCode::NotAuth
        {
            verifier
                .verify(&bytes)
                .map_err(ConnectionError::Signature)?;
        }
        Ok(response)
    }
}

/// Returns the Unix time in seconds. A clock before 1970 yields 0, which servers reject.
fn unix_time() -> u64 {
    let since_epoch = SystemTime::now().duration_since(UNIX_EPOCH);
    since_epoch.map_or(0, |since_epoch| since_epoch.as_secs())
}

/// The permitted clock skew in seconds, which TSIG calls "fudge". RFC 8945 section 10 recommends this value.
const FUDGE: u16 = 300;

/// A TSIG key shared with a name server. The secret is never printed.
#[derive(Clone)]
pub struct UpdateKey {
    signer: TSigner,
    name: String,
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum KeyError {
    #[error("invalid key name {0}")]
    Name(String),
    #[error("unsupported algorithm {0:?}; use hmac-sha256, hmac-sha384 or hmac-sha512")]
    Algorithm(String),
    /// Contains the key name, never the secret.
    #[error("the secret of the key {0} is not valid base64")]
    Secret(String),
}

impl UpdateKey {
    /// Creates a key from the values that `tsig-keygen` and `keymgr -t` print. `algorithm` is `hmac-sha256`,
    /// `hmac-sha384` or `hmac-sha512`, and `secret` is in base64.
    ///
    /// # Errors
    /// Fails if any argument is invalid.
    pub fn new(name: &str, algorithm: &str, secret: &str) -> Result<Self, KeyError> {
        let algorithm = match algorithm.to_ascii_lowercase().as_str() {
            "hmac-sha256" => TsigAlgorithm::HmacSha256,
            "hmac-sha384" => TsigAlgorithm::HmacSha384,
            "hmac-sha512" => TsigAlgorithm::HmacSha512,
            _ => return Err(KeyError::Algorithm(algorithm.to_owned())),
        };
        let secret = STANDARD.decode(secret.trim());
        let secret = secret.map_err(|_| KeyError::Secret(name.to_owned()))?;
        let key_name = parse_fqdn(name).map_err(KeyError::Name)?;
        TSigner::new(secret, algorithm.clone(), key_name, FUDGE)
            .map(|signer| Self {
                signer,
                name: name.to_owned(),
            })
            .map_err(|_| KeyError::Algorithm(algorithm.to_name().to_string()))
    }

    pub fn name(&self) -> &str {
        &self.name
    }

    pub(super) fn signer(&self) -> &TSigner {
        &self.signer
    }
}

impl fmt::Debug for UpdateKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("UpdateKey")
            .field(&self.signer.signer_name().to_string())
            .finish()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn invalid_keys_are_reported_without_the_secret() {
        let secret = "c2VjcmV0";
        let key = UpdateKey::new("fleet", "HMAC-SHA256", secret).unwrap();
        assert_eq!(format!("{key:?}"), "UpdateKey(\"fleet.\")");
        let key_error =
            |name, algorithm, secret| UpdateKey::new(name, algorithm, secret).unwrap_err();
        assert!(matches!(
            key_error("fleet", "hmac-md5", secret),
            KeyError::Algorithm(_)
        ));
        assert!(matches!(
            key_error("a..b", "hmac-sha512", secret),
            KeyError::Name(_)
        ));
        let error = key_error("fleet", "hmac-sha384", "§c2VjcmV0");
        assert!(!error.to_string().contains("c2VjcmV0"), "{error}");
    }
}
