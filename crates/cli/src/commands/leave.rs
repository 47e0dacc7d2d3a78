//! `hafleet node leave` and `hafleet node remove`: decommissions a live node, or removes a dead node from the fleet.

use std::time::Duration;

use hafleet_api::v1;
use hafleet_model::NodeId;
use tonic::Request;

use super::members_args::{LeaveArgs, RemoveNodeArgs};
use super::node_drain::{self, DrainStage};
use super::overrides::report_override_write;
use super::write_output::check_commit;
use crate::client::{Client, into_message};
use crate::failure::Failure;
use crate::options::BasicWriteArgs;
use crate::options::Target;
use crate::print::Printer;
use crate::progress::Progress;

/// The minimum timeout of the `LeaveFleet` RPC. A leadership handover can take longer than the default timeout.
const LEAVE_TIMEOUT: Duration = Duration::from_secs(45);

pub(crate) async fn leave(
    args: &LeaveArgs,
    target: &Target,
    printer: Printer,
) -> Result<(), Failure> {
    let mut client = Client::connect(target).await?;
    let node_id = args.node.as_ref().map(NodeId::to_string);
    let request = client.request(v1::GetNodeRequest {
        node_id: node_id.unwrap_or_default(),
        ..Default::default()
    });
    let detail = into_message(client.admin.get_node(request).await)?;
    let node = detail.node.clone().unwrap_or_default();
    let id: NodeId = node.id.parse().map_err(Failure::invalid)?;
    args.consent
        .confirm(describe_impact(&id, &detail, args), printer)?;
    // A witness is a node that only counts toward the quorum. It serves no traffic, so it needs no drain.
    if !args.now && !node.witness {
        drain(&mut client, &id, args).await?;
    }
    let progress = Progress::start(format!("{id} is leaving the fleet"));
    let mut request = Request::new(v1::LeaveFleetRequest {
        node_id: id.to_string(),
        comment: args.write.comment.clone(),
        force_without_majority: args.write.force_without_majority,
        stop_haproxy: args.stop_haproxy,
    });
    request.set_timeout(target.call_timeout().max(LEAVE_TIMEOUT));
    let response = into_message(client.admin.leave_fleet(request).await);
    drop(progress);
    let write = to_write_args(&args.write);
    report_override_write(
        &response?,
        &format!("{id} has left the fleet"),
        &write,
        printer,
    )
}

fn describe_impact(id: &NodeId, detail: &v1::NodeDetail, args: &LeaveArgs) -> String {
    let is_witness = detail.node.as_ref().is_some_and(|node| node.witness);
    let connections = detail.connections().unwrap_or_default();
    let effect = match (is_witness, args.stop_haproxy) {
        (true, _) => "its agent will stop".to_owned(),
        (false, true) => {
            format!("its agent and HAProxy will stop (client connections: {connections})")
        }
        (false, false) => format!(
            "its agent will stop, and its HAProxy will receive no more changes (client connections: {connections})"
        ),
    };
    format!("{id} will leave the fleet until its agent is restarted: {effect}")
}

/// Drains the node. Waits for cached DNS records to expire and, with `--stop-haproxy`, for clients to disconnect.
async fn drain(client: &mut Client, id: &NodeId, args: &LeaveArgs) -> Result<(), Failure> {
    let request = client.request(v1::ListDnsRequest {});
    let dns = into_message(client.admin.list_dns(request).await)?;
    // Without DNS records and without `--stop-haproxy`, there is nothing to wait for, so skip the drain.
    if dns.names.is_empty() && !args.stop_haproxy {
        return Ok(());
    }
    let request = client.request(v1::DrainNodeRequest {
        node_id: id.to_string(),
        lasting: None,
        comment: args.write.comment.clone(),
        force_without_majority: args.write.force_without_majority,
    });
    let response = into_message(client.admin.drain_node(request).await)?;
    check_commit(&response, args.write.force_without_majority)?;
    let stage = match args.stop_haproxy {
        true => DrainStage::Stoppable,
        false => DrainStage::OutOfDns,
    };
    let result = node_drain::wait(client, id, args.wait, stage).await;
    result.map_err(|failure| {
        let exit = failure.exit;
        let message = format!(
            "{failure}; the node is drained but still in the fleet. Run `hafleet node leave {id} \
             --now` to leave anyway, or `hafleet node undrain {id}` to return it to service"
        );
        Failure::new(exit, message)
    })
}

pub(crate) async fn remove_dead_node(
    args: &RemoveNodeArgs,
    target: &Target,
    printer: Printer,
) -> Result<(), Failure> {
    let mut client = Client::connect(target).await?;
    let request = client.request(v1::ForgetNodeRequest {
        node_id: args.node.to_string(),
        comment: args.write.comment.clone(),
        force_without_majority: args.write.force_without_majority,
    });
    let response = into_message(client.admin.forget_node(request).await)?;
    let summary = format!("{} is removed from the fleet", args.node);
    report_override_write(&response, &summary, &to_write_args(&args.write), printer)
}

fn to_write_args(write: &super::members_args::MemberArgs) -> BasicWriteArgs {
    BasicWriteArgs {
        comment: write.comment.clone(),
        force_without_majority: write.force_without_majority,
    }
}
