//! The Elastic IP calls: describe, disassociate and associate.

use std::collections::BTreeSet;
use std::error::Error;

use async_trait::async_trait;
use aws_config::retry::RetryConfig;
use aws_sdk_ec2::error::{ProvideErrorMetadata, SdkError};
use aws_sdk_ec2::types::{Address, Filter, NetworkInterface, NetworkInterfaceAttachment};
use hafleet_aws::{Association, ElasticIp, MoveElasticIps, PrivateAddress, SourceError};

use crate::client::Ec2;
use crate::pages::Pages;
use crate::region_client::RegionClient;

/// The maximum number of values in one filter (Amazon EC2 API Reference, `Filter`).
const MAX_VALUES: usize = 200;

const ASSOCIATE: &str = "AssociateAddress";
const DISASSOCIATE: &str = "DisassociateAddress";

/// The error code of a successful dry run (Amazon EC2 API Reference, "Error codes").
const WOULD_WORK: &str = "DryRunOperation";
/// The error code for an address that already has an association.
const TAKEN: &str = "Resource.AlreadyAssociated";
/// EC2 may return this code for an association that no longer exists, although the API Reference describes
/// `DisassociateAddress` as idempotent.
const IS_OVER: &str = "InvalidAssociationID.NotFound";

#[async_trait]
impl MoveElasticIps for Ec2 {
    async fn elastic_ips(
        &self,
        region: Option<&str>,
        ids: &BTreeSet<String>,
    ) -> Result<Vec<ElasticIp>, SourceError> {
        let client = self.in_region(region).await?;
        let mut elastic_ips = Vec::new();
        // With a filter, IDs that do not exist in this region cause no error.
        for filter in filters("allocation-id", ids) {
            let sdk = client.acquire().await;
            let request = sdk.ec2.describe_addresses().filters(filter);
            let response = Box::pin(request.send()).await;
            let response = response.map_err(|error| failed(&client, "DescribeAddresses", &error))?;
            let addresses = response.addresses().iter();
            elastic_ips.extend(addresses.filter_map(|address| elastic_ip(address, &client.name.region)));
        }
        Ok(elastic_ips)
    }

    async fn private_addresses(
        &self,
        region: Option<&str>,
        instances: &BTreeSet<String>,
    ) -> Result<Vec<PrivateAddress>, SourceError> {
        const ACTION: &str = "DescribeNetworkInterfaces";
        let client = self.in_region(region).await?;
        let operation = client.call(&format!("EC2 {ACTION}"));
        let mut interfaces = Vec::new();
        for filter in filters("attachment.instance-id", instances) {
            let mut pages = Pages::default();
            loop {
                let sdk = client.acquire().await;
                let request = sdk.ec2.describe_network_interfaces();
                let request = request.filters(filter.clone()).set_next_token(pages.token());
                let page = Box::pin(request.send()).await;
                let page = page.map_err(|error| failed(&client, ACTION, &error))?;
                interfaces.extend(page.network_interfaces().iter().cloned());
                if !pages.go_on(&operation, page.next_token())? {
                    break;
                }
            }
        }
        interfaces.sort_by_key(|interface| {
            let attachment = interface.attachment();
            attachment.and_then(NetworkInterfaceAttachment::device_index)
        });
        let region = &client.name.region;
        let interfaces = interfaces.iter();
        Ok(interfaces
            .flat_map(|interface| private_addresses(interface, region))
            .collect())
    }

    async fn may_move(&self, address: &ElasticIp, to: &PrivateAddress) -> Result<(), SourceError> {
        let client = self.in_region(Some(&address.region)).await?;
        let sdk = client.acquire().await;
        let request = sdk.ec2.associate_address().dry_run(true);
        let request = request
            .allocation_id(&address.id)
            .network_interface_id(&to.interface)
            .private_ip_address(to.address.to_string());
        if let Err(error) = Box::pin(request.send()).await
            && code_of(&error) != Some(WOULD_WORK)
        {
            return Err(failed(&client, ASSOCIATE, &error));
        }
        let Some(association) = &address.association else {
            return Ok(());
        };
        let sdk = client.acquire().await;
        let request = sdk.ec2.disassociate_address().dry_run(true);
        let request = request.association_id(&association.id);
        match Box::pin(request.send()).await {
            Err(error) if code_of(&error) != Some(WOULD_WORK) => {
                Err(failed(&client, DISASSOCIATE, &error))
            }
            _ => Ok(()),
        }
    }

    async fn release(&self, address: &ElasticIp) -> Result<(), SourceError> {
        let Some(association) = &address.association else {
            return Ok(());
        };
        let client = self.in_region(Some(&address.region)).await?;
        let sdk = client.acquire().await;
        let request = sdk.ec2.disassociate_address();
        let request = request.association_id(&association.id).customize();
        match Box::pin(request.config_override(once()).send()).await {
            Err(error) if code_of(&error) != Some(IS_OVER) => {
                Err(failed(&client, DISASSOCIATE, &error))
            }
            _ => Ok(()),
        }
    }

    async fn associate(
        &self,
        address: &ElasticIp,
        to: &PrivateAddress,
    ) -> Result<Option<Association>, SourceError> {
        let client = self.in_region(Some(&address.region)).await?;
        let sdk = client.acquire().await;
        let request = sdk.ec2.associate_address();
        let request = request
            .allocation_id(&address.id)
            .network_interface_id(&to.interface)
            .private_ip_address(to.address.to_string())
            .allow_reassociation(false)
            .customize();
        match Box::pin(request.config_override(once()).send()).await {
            Ok(response) => Ok(response.association_id.map(|id| Association {
                id,
                instance: Some(to.instance.clone()),
            })),
            Err(error) if code_of(&error) == Some(TAKEN) => Ok(None),
            Err(error) => Err(failed(&client, ASSOCIATE, &error)),
        }
    }
}

/// Returns a configuration that disables SDK retries, for mutating calls.
fn once() -> aws_sdk_ec2::config::Builder {
    aws_sdk_ec2::Config::builder().retry_config(RetryConfig::disabled())
}

/// Splits `values` into as many filters called `name` as EC2's limit requires.
fn filters(name: &str, values: &BTreeSet<String>) -> Vec<Filter> {
    let values: Vec<_> = values.iter().cloned().collect();
    let chunks = values.chunks(MAX_VALUES);
    chunks.map(|chunk| {
        let filter = Filter::builder().name(name);
        filter.set_values(Some(chunk.to_vec())).build()
    })
    .collect()
}

fn code_of<E: ProvideErrorMetadata>(error: &SdkError<E>) -> Option<&str> {
    error.as_service_error()?.code()
}

/// Converts the error of `action`. An authorization error names the missing permission.
fn failed<E>(client: &RegionClient, action: &str, error: &SdkError<E>) -> SourceError
where
    E: ProvideErrorMetadata + Error + 'static,
{
    let converted = client.failure(&client.call(&format!("EC2 {action}")), error);
    match converted {
        SourceError::Refused { what: operation, why: reason } if code_of(error) == Some("UnauthorizedOperation") => {
            let reason = format!("the permission ec2:{action} is missing ({reason})");
            SourceError::Refused { what: operation, why: reason }
        }
        converted => converted,
    }
}

/// Converts an SDK address. Returns `None` if the allocation ID or IP is missing, which never happens in a VPC.
fn elastic_ip(address: &Address, region: &str) -> Option<ElasticIp> {
    let instance = address.instance_id().filter(|id| !id.is_empty());
    let association = address.association_id().map(|id| Association {
        id: id.to_owned(),
        instance: instance.map(str::to_owned),
    });
    Some(ElasticIp {
        id: address.allocation_id()?.to_owned(),
        region: region.to_owned(),
        address: address.public_ip()?.parse().ok()?,
        association,
    })
}

fn private_addresses(network_interface: &NetworkInterface, region: &str) -> Vec<PrivateAddress> {
    let attachment = network_interface.attachment();
    let instance = attachment.and_then(|attachment| attachment.instance_id());
    let ids = instance.zip(network_interface.network_interface_id());
    let addresses = network_interface.private_ip_addresses().iter();
    let converted = addresses.filter_map(|address| {
        let (instance, interface) = ids?;
        let association = address.association();
        let public = association.and_then(|association| association.public_ip());
        Some(PrivateAddress {
            region: region.to_owned(),
            instance: instance.to_owned(),
            interface: interface.to_owned(),
            address: address.private_ip_address()?.parse().ok()?,
            is_primary: address.primary().unwrap_or_default(),
            public: public.and_then(|public| public.parse().ok()),
        })
    });
    converted.collect()
}
