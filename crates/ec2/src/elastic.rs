//! Elastic IPs: where they are, and the two calls that move one.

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

/// Values in one filter, at most (Amazon EC2 API Reference, `Filter`).
const MAX_VALUES: usize = 200;

const ASSOCIATE: &str = "AssociateAddress";
const DISASSOCIATE: &str = "DisassociateAddress";

/// What EC2 says of a call that would have been made (Amazon EC2 API Reference, "Error codes").
const WOULD_WORK: &str = "DryRunOperation";
/// What it says when another association is in the way (there).
const TAKEN: &str = "Resource.AlreadyAssociated";
/// What it may say of an association that is over (there). The API Reference calls the call idempotent.
const IS_OVER: &str = "InvalidAssociationID.NotFound";

#[async_trait]
impl MoveElasticIps for Ec2 {
    async fn elastic_ips(
        &self,
        region: Option<&str>,
        ids: &BTreeSet<String>,
    ) -> Result<Vec<ElasticIp>, SourceError> {
        let client = self.in_region(region).await?;
        let mut found = Vec::new();
        // Ids in a filter that this region does not have are no error.
        for filter in filters("allocation-id", ids) {
            let sdk = client.acquire().await;
            let asked = sdk.ec2.describe_addresses().filters(filter);
            let answer = Box::pin(asked.send()).await;
            let answer = answer.map_err(|error| failed(&client, "DescribeAddresses", &error))?;
            let addresses = answer.addresses().iter();
            found.extend(addresses.filter_map(|address| elastic_ip(address, &client.name.region)));
        }
        Ok(found)
    }

    async fn private_addresses(
        &self,
        region: Option<&str>,
        instances: &BTreeSet<String>,
    ) -> Result<Vec<PrivateAddress>, SourceError> {
        const ACTION: &str = "DescribeNetworkInterfaces";
        let client = self.in_region(region).await?;
        let what = client.call(&format!("EC2 {ACTION}"));
        let mut found = Vec::new();
        for filter in filters("attachment.instance-id", instances) {
            let mut pages = Pages::default();
            loop {
                let sdk = client.acquire().await;
                let asked = sdk.ec2.describe_network_interfaces();
                let asked = asked.filters(filter.clone()).set_next_token(pages.token());
                let page = Box::pin(asked.send()).await;
                let page = page.map_err(|error| failed(&client, ACTION, &error))?;
                found.extend(page.network_interfaces().iter().cloned());
                if !pages.go_on(&what, page.next_token())? {
                    break;
                }
            }
        }
        found.sort_by_key(|interface| {
            let attachment = interface.attachment();
            attachment.and_then(NetworkInterfaceAttachment::device_index)
        });
        let region = &client.name.region;
        let found = found.iter();
        Ok(found
            .flat_map(|interface| private_addresses(interface, region))
            .collect())
    }

    async fn may_move(&self, address: &ElasticIp, to: &PrivateAddress) -> Result<(), SourceError> {
        let client = self.in_region(Some(&address.region)).await?;
        let sdk = client.acquire().await;
        let asked = sdk.ec2.associate_address().dry_run(true);
        let asked = asked
            .allocation_id(&address.id)
            .network_interface_id(&to.interface)
            .private_ip_address(to.address.to_string());
        if let Err(error) = Box::pin(asked.send()).await
            && code_of(&error) != Some(WOULD_WORK)
        {
            return Err(failed(&client, ASSOCIATE, &error));
        }
        let Some(association) = &address.association else {
            return Ok(());
        };
        let sdk = client.acquire().await;
        let asked = sdk.ec2.disassociate_address().dry_run(true);
        let asked = asked.association_id(&association.id);
        match Box::pin(asked.send()).await {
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
        let call = sdk.ec2.disassociate_address();
        let call = call.association_id(&association.id).customize();
        match Box::pin(call.config_override(once()).send()).await {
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
        let call = sdk.ec2.associate_address();
        let call = call
            .allocation_id(&address.id)
            .network_interface_id(&to.interface)
            .private_ip_address(to.address.to_string())
            .allow_reassociation(false)
            .customize();
        match Box::pin(call.config_override(once()).send()).await {
            Ok(answer) => Ok(answer.association_id.map(|id| Association {
                id,
                instance: Some(to.instance.clone()),
            })),
            Err(error) if code_of(&error) == Some(TAKEN) => Ok(None),
            Err(error) => Err(failed(&client, ASSOCIATE, &error)),
        }
    }
}

/// For calls that change something: the client tries none again by itself.
fn once() -> aws_sdk_ec2::config::Builder {
    aws_sdk_ec2::Config::builder().retry_config(RetryConfig::disabled())
}

/// Filters for `name`, each with as many of `values` as it can have; any one has to match.
fn filters(name: &str, values: &BTreeSet<String>) -> Vec<Filter> {
    let values: Vec<_> = values.iter().cloned().collect();
    let some = values.chunks(MAX_VALUES);
    some.map(|some| {
        let filter = Filter::builder().name(name);
        filter.set_values(Some(some.to_vec())).build()
    })
    .collect()
}

fn code_of<E: ProvideErrorMetadata>(error: &SdkError<E>) -> Option<&str> {
    error.as_service_error()?.code()
}

/// The error of `action`. One that credentials do not suffice for names the permission.
fn failed<E>(client: &RegionClient, action: &str, error: &SdkError<E>) -> SourceError
where
    E: ProvideErrorMetadata + Error + 'static,
{
    let found = client.failure(&client.call(&format!("EC2 {action}")), error);
    match found {
        SourceError::Refused { what, why } if code_of(error) == Some("UnauthorizedOperation") => {
            let why = format!("the permission ec2:{action} is missing ({why})");
            SourceError::Refused { what, why }
        }
        found => found,
    }
}

/// Reads one. None when it has no id or address, which EC2 never leaves out of those in a VPC.
fn elastic_ip(found: &Address, region: &str) -> Option<ElasticIp> {
    let instance = found.instance_id().filter(|id| !id.is_empty());
    let association = found.association_id().map(|id| Association {
        id: id.to_owned(),
        instance: instance.map(str::to_owned),
    });
    Some(ElasticIp {
        id: found.allocation_id()?.to_owned(),
        region: region.to_owned(),
        address: found.public_ip()?.parse().ok()?,
        association,
    })
}

fn private_addresses(found: &NetworkInterface, region: &str) -> Vec<PrivateAddress> {
    let attachment = found.attachment();
    let instance = attachment.and_then(|attachment| attachment.instance_id());
    let place = instance.zip(found.network_interface_id());
    let addresses = found.private_ip_addresses().iter();
    let read = addresses.filter_map(|address| {
        let (instance, interface) = place?;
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
    read.collect()
}
