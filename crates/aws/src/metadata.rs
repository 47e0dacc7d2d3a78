//! A client for the EC2 instance metadata service (IMDS).

use std::net::IpAddr;
use std::time::Duration;

use aws_config::imds::Client;
use aws_config::imds::client::error::ImdsError;

use crate::cause::format_error_chain;
use crate::error::SourceError;

/// The timeout of one attempt. It is short because the service is link-local.
const TIMEOUT: Duration = Duration::from_secs(1);

const MAX_ATTEMPTS: u32 = 2;
const MAX_EXCERPT_CHARS: usize = 80;

/// An IMDSv2 client, which sends a session token with every request (Amazon EC2 User Guide, "Use the Instance Metadata
/// Service to access instance metadata"). `AWS_EC2_METADATA_SERVICE_ENDPOINT` overrides the endpoint. Cheap to clone.
#[derive(Debug, Clone)]
pub struct ImdsClient {
    client: Client,
}

/// A kind of address in the instance metadata.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum MetadataAddress {
    /// The public IPv4 address.
    Public,
    /// The private IPv4 address of the first interface.
    Private,
    /// The first IPv6 address of the first interface.
    Ipv6,
}

impl MetadataAddress {
    /// Returns the metadata path (Amazon EC2 User Guide, "Instance metadata categories").
    fn category(self) -> &'static str {
        match self {
            Self::Public => "public-ipv4",
            Self::Private => "local-ipv4",
            Self::Ipv6 => "ipv6",
        }
    }
}

impl Default for ImdsClient {
    fn default() -> Self {
        Self::new()
    }
}

impl ImdsClient {
    /// Creates a client without making any requests.
    pub fn new() -> Self {
        let client = Client::builder()
            .max_attempts(MAX_ATTEMPTS)
            .connect_timeout(TIMEOUT)
            .read_timeout(TIMEOUT)
            .build();
        Self { client }
    }

    /// Returns this machine's region and instance ID, or an error if the service does not respond.
    pub async fn instance(&self) -> Result<(String, String), SourceError> {
        let region = self.get_text("placement/region").await?;
        Ok((region, self.get_text("instance-id").await?))
    }

    async fn get_text(&self, category: &str) -> Result<String, SourceError> {
        let path = format!("/latest/meta-data/{category}");
        let response = self.client.get(path).await;
        let what = || format!("the instance metadata service ({category})");
        let text = response
            .map_err(|error| SourceError::unreachable(what(), format_error_chain(&error)))?;
        Ok(text.as_ref().trim().to_owned())
    }

    /// Returns this machine's address of the given `kind`, if it has one.
    ///
    /// # Errors
    /// Fails if the service does not respond, or if the response is not an IP address.
    pub async fn address(&self, kind: MetadataAddress) -> Result<Option<IpAddr>, SourceError> {
        let category = kind.category();
        let what = || format!("the instance metadata service ({category})");
        match self
            .client
            .get(format!("/latest/meta-data/{category}"))
            .await
        {
            Ok(text) => {
                let text = text.as_ref().trim();
                let address = text.parse().map_err(|_| {
                    let excerpt: String = text.chars().take(MAX_EXCERPT_CHARS).collect();
                    SourceError::malformed(what(), format!("{excerpt:?} is not an IP address"))
                })?;
                Ok(Some(address))
            }
            // The category does not exist if the machine has no such address.
            Err(ImdsError::ErrorResponse(failure))
                if failure.response().status().as_u16() == 404 =>
            {
                Ok(None)
            }
            Err(error) => Err(SourceError::unreachable(what(), format_error_chain(&error))),
        }
    }
}
