//! Explains why an Elastic IP is unreachable, and what would prevent a failover. The module performs no I/O.
//!
//! - In the code, `address` is an Elastic IP. Its *holder* is the node that it is currently associated with.
//! - A *target* is a secondary private IP with which an Elastic IP can be associated.
//! - A node is *configured* for a target if the node's operating system has that IP and HAProxy listens on it.
//! - A *dry run* is an EC2 call that only tests the permission to move an Elastic IP.
//! - The *snapshot* is the state that the leader last read from EC2.

use std::collections::BTreeSet;
use std::net::Ipv4Addr;

use hafleet_aws::{ElasticIp, PrivateAddress, SourceError};

use super::plan::{Node, Planner};

const NO_ALLOWED_TARGET: &str = "none of the instance's available secondary private IPs is in `private_ips`; assign one, or extend the list";

impl<'a> Planner<'a> {
    /// Returns why clients cannot reach `address` on its holder, if the holder's configuration is the cause.
    pub(super) fn unconfigured_holder_reason(&self, address: &ElasticIp) -> Option<String> {
        let (id, node) = self.holder(address)?;
        let target = self.snapshot.current_target(address)?;
        (!self.is_configured(node, target))
            .then(|| format!("{id} holds it, but {}", missing_configuration(node, target)))
    }

    /// Returns why `address` cannot be moved to any node in service.
    pub(super) fn stranded_reason(&self, address: &ElasticIp) -> String {
        for (id, node) in self.nodes.iter().filter(|(_, node)| node.is_in_service()) {
            for target in self.free_targets(address, node) {
                if let Some(reason) = self.target_obstacle(address, node, target) {
                    return format!("{id} cannot take it: {reason}");
                }
            }
        }
        "no load balancer in service has a free secondary private IP for it".to_owned()
    }

    /// Returns EC2's authorization error if at least one dry run was denied and none succeeded. In that case, the
    /// leader's IAM role probably lacks a permission.
    pub(super) fn general_denial(&self) -> Option<&'a SourceError> {
        let history = self.history;
        let mut moves = self.possible_moves().into_iter();
        if moves
            .clone()
            .any(|(address, target)| history.is_granted(address, target))
        {
            return None;
        }
        moves.find_map(|(address, target)| history.denial(address, target))
    }

    /// Returns the misconfigurations that would prevent a failover of `allocation_ids`, as `(subject, reason)` pairs.
    /// The subject is an allocation ID or a node ID.
    pub(super) fn obstacles(&self, allocation_ids: &BTreeSet<String>) -> Vec<(String, String)> {
        let snapshot = self.snapshot;
        // A snapshot without any private addresses is incomplete, so it cannot prove that an Elastic IP is missing.
        let is_populated = !snapshot.private_addresses.is_empty();
        let missing_addresses = allocation_ids
            .iter()
            .filter(|id| is_populated && !snapshot.addresses.contains_key(*id))
            .map(|id| {
                let reason = "the account has no such Elastic IP in the load balancers' region";
                (id.clone(), reason.to_owned())
            });
        let live = || self.nodes.iter().filter(|(_, node)| node.is_live);
        let node_obstacles = live().filter_map(|(id, node)| {
            let reason = self.node_obstacle(node, allocation_ids.len())?;
            Some((id.to_string(), reason))
        });
        let mut obstacles: Vec<_> = missing_addresses.chain(node_obstacles).collect();
        // Warn about skipped checks only if there is no real obstacle, because `hafleet status` shows only one reason.
        if obstacles.is_empty() {
            let skipped = live().filter_map(|(id, node)| Some((id, self.skipped_check(node)?)));
            obstacles.extend(skipped.map(|(id, reason)| (id.to_string(), reason)));
        }
        obstacles
    }

    /// Returns why `node` cannot hold all of the spec's `address_count` Elastic IPs.
    fn node_obstacle(&self, node: &'a Node, address_count: usize) -> Option<String> {
        if node.instance.is_none() {
            return Some("EC2 instance unknown; set `instance` in the node's agent.toml".into());
        }
        let (configured, not_configured): (Vec<_>, Vec<_>) = self
            .targets(node)
            .partition(|target| self.is_configured(node, target));
        let capacity = not_configured.len() + configured.len();
        if capacity < address_count {
            return Some(format!(
                "can hold only {capacity} of the spec's {address_count} Elastic IPs; each needs a secondary \
                 private IP on the instance that is not a VIP"
            ));
        }
        if configured.len() < address_count {
            return not_configured
                .first()
                .map(|target| missing_configuration(node, target));
        }
        let all_targets = [&configured[..], &not_configured[..]].concat();
        self.unplaceable_address(node, &all_targets)
            .or_else(|| self.target_shortage(&configured))
            .or_else(|| self.lost_public_ip(node))
    }

    /// Reports the first Elastic IP that cannot use any of the node's `targets`.
    fn unplaceable_address(&self, node: &Node, targets: &[&PrivateAddress]) -> Option<String> {
        self.snapshot.addresses.values().find_map(|address| {
            let obstacles: Vec<_> = targets
                .iter()
                .filter(|target| self.rules.allows(address, target))
                .map(|target| self.target_obstacle(address, node, target))
                .collect();
            let has_usable_target = obstacles.iter().any(Option::is_none);
            if has_usable_target {
                return None;
            }
            let reason = obstacles.into_iter().flatten().next();
            let reason = reason.unwrap_or_else(|| NO_ALLOWED_TARGET.to_owned());
            Some(format!("cannot take {}: {reason}", address.address))
        })
    }

    /// Reports that `node` has probably lost its public IP. That is assumed if `node` has no public IP of its own, but
    /// another node does.
    fn lost_public_ip(&self, node: &Node) -> Option<String> {
        let mut nodes = self.nodes.values();
        let has_lost_public_ip = self.has_public_ip(node) == Some(false)
            && nodes.any(|other| self.has_public_ip(other) == Some(true));
        has_lost_public_ip.then(|| {
            "the instance has lost its own public address and cannot reach the internet without an Elastic IP"
                .to_owned()
        })
    }

    /// Reports Elastic IPs that compete for too few of a node's `targets`. For example, the spec's `private_ips` may
    /// restrict two Elastic IPs to the same single target.
    fn target_shortage(&self, targets: &[&PrivateAddress]) -> Option<String> {
        let addresses = || self.snapshot.addresses.values();
        let pools: Vec<_> = addresses()
            .map(|address| self.allowed_pool(address, targets))
            .collect();
        for (address, pool) in addresses().zip(&pools) {
            // A pool is the set of targets that one Elastic IP may use. Count the Elastic IPs that may use no target
            // outside this pool. Each of them needs its own target in the pool.
            let needed = pools.iter().filter(|other| other.is_subset(pool)).count();
            if needed > pool.len() {
                return Some(format!(
                    "{needed} Elastic IPs need a secondary private IP in the `private_ips` of {}, but the instance has {}",
                    address.address,
                    pool.len()
                ));
            }
        }
        None
    }

    fn allowed_pool(&self, address: &ElasticIp, targets: &[&PrivateAddress]) -> BTreeSet<Ipv4Addr> {
        targets
            .iter()
            .filter(|target| self.rules.allows(address, target))
            .map(|target| target.address)
            .collect()
    }

    /// Returns why `address` would not work on `target`, or why its last move there failed.
    fn target_obstacle(
        &self,
        address: &ElasticIp,
        node: &Node,
        target: &PrivateAddress,
    ) -> Option<String> {
        if let Some((needed, actual)) = self.snapshot.location_mismatch(address, target) {
            return Some(format!(
                "the address belongs to network border group {needed}, but the instance is in {actual}"
            ));
        }
        if !self.is_configured(node, target) {
            return Some(missing_configuration(node, target));
        }
        let failure = self.history.failure(address, target);
        let denial = self.history.denial(address, target);
        let association = address.association.as_ref();
        // If the Elastic IP is associated with something other than an instance, an AWS service may own it. EC2 denies
        // such a move with the same error code as for invalid credentials, so add a hint.
        if let Some(denial) = denial
            && association.is_some_and(|association| association.instance.is_none())
        {
            return Some(format!(
                "a NAT gateway or another AWS service may own it; if so, remove it from the spec: {denial}"
            ));
        }
        let error = denial.or(failure.map(|failure| &failure.error))?;
        Some(error.to_string())
    }

    /// Returns a warning if the planner has skipped one of two checks: that HAProxy listens on the node's targets, or
    /// that the targets are in the right network border group.
    fn skipped_check(&self, node: &'a Node) -> Option<String> {
        if !self.checks_listeners {
            // The listener check is skipped if HAProxy listens on no target anywhere in the fleet. Report that cause.
            return self.targets(node).next().map(missing_listener);
        }
        let Some(Err(denial)) = &self.snapshot.border_groups else {
            return None;
        };
        self.targets(node)
            .any(PrivateAddress::is_in_edge_zone)
            .then(|| format!("network border group not checked: {denial}"))
    }

    /// Returns whether the instance has its own public IP, or `None` if its primary private IP is not in the snapshot.
    fn has_public_ip(&self, node: &Node) -> Option<bool> {
        let instance = &node.instance.as_ref()?.id;
        let mut private_addresses = self.snapshot.private_addresses.iter();
        let primary =
            private_addresses.find(|target| target.is_primary && target.instance == *instance)?;
        Some(primary.public.is_some())
    }
}

fn missing_listener(target: &PrivateAddress) -> String {
    format!(
        "no frontend listens on the private IP {}; use a bind without `address`",
        target.address
    )
}

fn missing_configuration(node: &Node, target: &PrivateAddress) -> String {
    if !node.lacks(target) {
        return missing_listener(target);
    }
    format!(
        "its operating system lacks the private IP {}; add it with `ip address add` and to the network configuration",
        target.address
    )
}
