//! The EC2 calls that inspect and move Elastic IPs. A move first disassociates the Elastic IP. It then associates the
//! Elastic IP with a private address of the target instance.

use std::collections::{BTreeMap, BTreeSet};
use std::error::Error;

use async_trait::async_trait;
use aws_config::retry::RetryConfig;
use aws_sdk_ec2::error::{ProvideErrorMetadata, SdkError};
use aws_sdk_ec2::types::{Address, Filter, NetworkInterface, NetworkInterfaceAttachment};
use hafleet_aws::{Association, ElasticIp, ElasticIpApi, PrivateAddress, SourceError};

use crate::client::Ec2Client;
use crate::pagination::Paginator;
use crate::region_client::RegionClient;

/// The maximum number of values in all filters of a request (Amazon EC2 User Guide, "Filtering considerations").
const MAX_FILTER_VALUES: usize = 200;

const ASSOCIATE: &str = "AssociateAddress";
const DISASSOCIATE: &str = "DisassociateAddress";

/// The error code of a successful dry run (Amazon EC2 API Reference, "Error codes").
const DRY_RUN_SUCCEEDED: &str = "DryRunOperation";
const ALREADY_ASSOCIATED: &str = "Resource.AlreadyAssociated";
/// The error code for an association that no longer exists. The API Reference describes `DisassociateAddress` as
/// idempotent, but the call may still return this code.
const ASSOCIATION_NOT_FOUND: &str = "InvalidAssociationID.NotFound";

#[async_trait]
impl ElasticIpApi for Ec2Client {
    async fn elastic_ips(
        &self,
        region: Option<&str>,
        ids: &BTreeSet<String>,
    ) -> Result<Vec<ElasticIp>, SourceError> {
        let client = self.region_client(region).await?;
        let mut elastic_ips = Vec::new();
        // Pass the IDs as a filter, so that EC2 ignores unknown IDs instead of failing the request.
        for filter in filters("allocation-id", ids) {
            let sdk = client.acquire().await;
            let request = sdk.ec2.describe_addresses().filters(filter);
            let response = Box::pin(request.send()).await;
            let response =
                response.map_err(|error| convert_error(&client, "DescribeAddresses", &error))?;
            let addresses = response.addresses().iter();
            elastic_ips.extend(
                addresses.filter_map(|address| convert_address(address, &client.target.region)),
            );
        }
        Ok(elastic_ips)
    }

    async fn private_addresses(
        &self,
        region: Option<&str>,
        instances: &BTreeSet<String>,
    ) -> Result<Vec<PrivateAddress>, SourceError> {
        const ACTION: &str = "DescribeNetworkInterfaces";
        let client = self.region_client(region).await?;
        let operation = client.operation_name(&format!("EC2 {ACTION}"));
        let mut interfaces = Vec::new();
        for filter in filters("attachment.instance-id", instances) {
            let mut pages = Paginator::default();
            loop {
                let sdk = client.acquire().await;
                let request = sdk.ec2.describe_network_interfaces();
                let request = request
                    .filters(filter.clone())
                    .set_next_token(pages.token());
                let page = Box::pin(request.send()).await;
                let page = page.map_err(|error| convert_error(&client, ACTION, &error))?;
                interfaces.extend(page.network_interfaces().iter().cloned());
                if !pages.advance(&operation, page.next_token())? {
                    break;
                }
            }
        }
        // Put primary interfaces, which have device index 0, before the others.
        interfaces.sort_by_key(|interface| {
            let attachment = interface.attachment();
            attachment.and_then(NetworkInterfaceAttachment::device_index)
        });
        let region = &client.target.region;
        let interfaces = interfaces.iter();
        Ok(interfaces
            .flat_map(|interface| interface_addresses(interface, region))
            .collect())
    }

    async fn border_groups(
        &self,
        region: Option<&str>,
    ) -> Result<BTreeMap<String, String>, SourceError> {
        let client = self.region_client(region).await?;
        let sdk = client.acquire().await;
        let response = Box::pin(sdk.ec2.describe_availability_zones().send()).await;
        let response = response
            .map_err(|error| convert_error(&client, "DescribeAvailabilityZones", &error))?;
        let zones = response.availability_zones.unwrap_or_default().into_iter();
        Ok(zones
            .filter_map(|zone| zone.zone_name.zip(zone.network_border_group))
            .collect())
    }

    async fn dry_run_move(
        &self,
        address: &ElasticIp,
        to: &PrivateAddress,
    ) -> Result<(), SourceError> {
        let client = self.region_client(Some(&address.region)).await?;
        let sdk = client.acquire().await;
        let request = sdk.ec2.associate_address().dry_run(true);
        let request = request
            .allocation_id(&address.id)
            .network_interface_id(&to.interface)
            .private_ip_address(to.address.to_string());
        // EC2 reports a successful dry run as an error.
        if let Err(error) = Box::pin(request.send()).await
            && error_code(&error) != Some(DRY_RUN_SUCCEEDED)
        {
            return Err(convert_error(&client, ASSOCIATE, &error));
        }
        // If the Elastic IP is currently associated, the move also needs the permission to disassociate it.
        let Some(association) = &address.association else {
            return Ok(());
        };
        let sdk = client.acquire().await;
        let request = sdk.ec2.disassociate_address().dry_run(true);
        let request = request.association_id(&association.id);
        match Box::pin(request.send()).await {
            Ok(_) => Ok(()),
            Err(error) => match error_code(&error) {
                Some(DRY_RUN_SUCCEEDED | ASSOCIATION_NOT_FOUND) => Ok(()),
                _ => Err(convert_error(&client, DISASSOCIATE, &error)),
            },
        }
    }

    async fn disassociate(&self, address: &ElasticIp) -> Result<(), SourceError> {
        let Some(association) = &address.association else {
            return Ok(());
        };
        let client = self.region_client(Some(&address.region)).await?;
        let sdk = client.acquire().await;
        let request = sdk.ec2.disassociate_address();
        let request = request.association_id(&association.id).customize();
        match Box::pin(request.config_override(no_retries()).send()).await {
            Err(error) if error_code(&error) != Some(ASSOCIATION_NOT_FOUND) => {
                Err(convert_error(&client, DISASSOCIATE, &error))
            }
            _ => Ok(()),
        }
    }

    async fn associate(
        &self,
        address: &ElasticIp,
        to: &PrivateAddress,
    ) -> Result<Option<Association>, SourceError> {
        let client = self.region_client(Some(&address.region)).await?;
        let sdk = client.acquire().await;
        let request = sdk.ec2.associate_address();
        let request = request
            .allocation_id(&address.id)
            .network_interface_id(&to.interface)
            .private_ip_address(to.address.to_string())
            .allow_reassociation(false)
            .customize();
        match Box::pin(request.config_override(no_retries()).send()).await {
            Ok(response) => Ok(response.association_id.map(|id| Association {
                id,
                instance: Some(to.instance.clone()),
            })),
            // Another client associated the Elastic IP first. `allow_reassociation(false)` keeps that association.
            Err(error) if error_code(&error) == Some(ALREADY_ASSOCIATED) => Ok(None),
            Err(error) => Err(convert_error(&client, ASSOCIATE, &error)),
        }
    }
}

/// Disables SDK retries for a mutating call, so that the caller decides whether to repeat it.
fn no_retries() -> aws_sdk_ec2::config::Builder {
    aws_sdk_ec2::Config::builder().retry_config(RetryConfig::disabled())
}

/// Splits `values` into filters on the field `name`. Each must be the only filter of its request.
fn filters(name: &str, values: &BTreeSet<String>) -> Vec<Filter> {
    let values: Vec<_> = values.iter().cloned().collect();
    let chunks = values.chunks(MAX_FILTER_VALUES);
    chunks
        .map(|chunk| {
            let filter = Filter::builder().name(name);
            filter.set_values(Some(chunk.to_vec())).build()
        })
        .collect()
}

fn error_code<E: ProvideErrorMetadata>(error: &SdkError<E>) -> Option<&str> {
    error.as_service_error()?.code()
}

/// Converts the error of `action`. If authorization failed, adds the missing IAM permission to the message.
fn convert_error<E>(client: &RegionClient, action: &str, error: &SdkError<E>) -> SourceError
where
    E: ProvideErrorMetadata + Error + 'static,
{
    let converted = client.convert_error(&client.operation_name(&format!("EC2 {action}")), error);
    match converted {
        SourceError::Denied {
            what: operation,
            reason,
        } if error_code(error) == Some("UnauthorizedOperation") => {
            let reason = format!("the permission ec2:{action} is missing ({reason})");
            SourceError::Denied {
                what: operation,
                reason,
            }
        }
        converted => converted,
    }
}

/// Converts an Elastic IP from the SDK's type. Returns `None` if the allocation ID or the public IP is missing, which
/// never happens in a VPC.
fn convert_address(address: &Address, region: &str) -> Option<ElasticIp> {
    let instance = address.instance_id().filter(|id| !id.is_empty());
    let association = address.association_id().map(|id| Association {
        id: id.to_owned(),
        instance: instance.map(str::to_owned),
    });
    Some(ElasticIp {
        id: address.allocation_id()?.to_owned(),
        region: region.to_owned(),
        border_group: address.network_border_group().map(str::to_owned),
        address: address.public_ip()?.parse().ok()?,
        association,
    })
}

/// Returns the private addresses of a network interface, or nothing if the interface is not attached to an instance.
fn interface_addresses(network_interface: &NetworkInterface, region: &str) -> Vec<PrivateAddress> {
    let attachment = network_interface.attachment();
    let Some(instance) = attachment.and_then(|attachment| attachment.instance_id()) else {
        return Vec::new();
    };
    let Some(interface) = network_interface.network_interface_id() else {
        return Vec::new();
    };
    let addresses = network_interface.private_ip_addresses().iter();
    let converted = addresses.filter_map(|address| {
        let association = address.association();
        let public = association.and_then(|association| association.public_ip());
        Some(PrivateAddress {
            region: region.to_owned(),
            zone: network_interface.availability_zone().map(str::to_owned),
            instance: instance.to_owned(),
            interface: interface.to_owned(),
            address: address.private_ip_address()?.parse().ok()?,
            is_primary: address.primary().unwrap_or_default(),
            public: public.and_then(|public| public.parse().ok()),
        })
    });
    converted.collect()
}
