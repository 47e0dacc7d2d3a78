//! Detects Spot Instances that EC2 is about to interrupt. EC2 announces an interruption two minutes in advance, in the
//! status of the instance's Spot request.

use std::collections::{BTreeMap, BTreeSet};

use aws_sdk_ec2::types::Filter;
use hafleet_aws::{Instance, Lifecycle, SourceError};

use crate::pagination::Paginator;
use crate::region_client::RegionClient;

/// The status codes that announce an interruption (Amazon EC2 User Guide, "Spot request status codes").
const INTERRUPTION_CODES: [&str; 2] = ["marked-for-termination", "marked-for-stop"];

/// Sets the lifecycle of the instances in `spot_ids` that EC2 is about to interrupt.
///
/// Without the optional permission `ec2:DescribeSpotInstanceRequests`, the instances get a warning and stay in service.
pub(crate) async fn mark_interrupted(
    client: &RegionClient,
    spot_ids: &BTreeSet<String>,
    instances: &mut BTreeMap<String, Instance>,
) -> Result<(), SourceError> {
    if spot_ids.is_empty() {
        return Ok(());
    }
    let notices = match interruption_notices(client).await {
        Err(SourceError::Denied { what, reason }) => {
            let warning = format!(
                "Spot Instances get traffic until they are interrupted; grant ec2:DescribeSpotInstanceRequests ({what}: {reason})"
            );
            for id in spot_ids {
                if let Some(instance) = instances.get_mut(id) {
                    instance.warning = Some(warning.clone());
                }
            }
            return Ok(());
        }
        notices => notices?,
    };
    for (id, status_code) in notices {
        if let Some(instance) = instances.get_mut(&id) {
            instance.lifecycle = Some(Lifecycle(status_code));
        }
    }
    Ok(())
}

/// Returns the instance ID and status code of each announced interruption.
async fn interruption_notices(client: &RegionClient) -> Result<Vec<(String, String)>, SourceError> {
    let operation = client.operation_name("EC2 DescribeSpotInstanceRequests");
    let codes = INTERRUPTION_CODES.map(str::to_owned).to_vec();
    let filter = Filter::builder()
        .name("status-code")
        .set_values(Some(codes))
        .build();
    let mut notices = Vec::new();
    let mut pages = Paginator::default();
    loop {
        let sdk = client.acquire().await;
        let page = sdk
            .ec2
            .describe_spot_instance_requests()
            .filters(filter.clone())
            .set_next_token(pages.token());
        let page = Box::pin(page.send()).await;
        // Avoid `client.convert_error`. It would reload the credentials whenever this optional permission is missing.
        let page = page.map_err(|error| SourceError::from_sdk_error(&operation, &error))?;
        for request in page.spot_instance_requests() {
            let code = request.status().and_then(|status| status.code());
            let code = code.filter(|code| INTERRUPTION_CODES.contains(code));
            notices.extend(
                request
                    .instance_id()
                    .zip(code)
                    .map(|(id, code)| (id.to_owned(), code.to_owned())),
            );
        }
        if !pages.advance(&operation, page.next_token())? {
            return Ok(notices);
        }
    }
}
