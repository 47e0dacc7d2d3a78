//! Validation of the spec's `addresses` section. Each entry is a [`FloatingIp`]: a virtual IP (VIP) or an Elastic IP.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr};

use super::Validator;
use crate::spec::FloatingIp;

/// The index in `addresses` of each VIP seen so far, for detecting duplicates.
#[derive(Default)]
struct VipIndices {
    by_ip: BTreeMap<IpAddr, usize>,
    /// Keyed by `(is_ipv4, VRRP ID)`, because VRRP IDs need to be unique only within an address family.
    by_router_id: BTreeMap<(bool, u8), usize>,
}

impl Validator<'_> {
    pub(super) fn check_addresses(&mut self) {
        let mut vips = VipIndices::default();
        let mut index_by_elastic_ip = BTreeMap::new();
        for (index, address) in self.spec.addresses.iter().enumerate() {
            let path = format!("addresses[{index}]");
            match (&address.ip, &address.elastic_ip) {
                (Some(_), None) => self.check_vrrp_settings(&path, address),
                (None, Some(allocation_id)) => {
                    self.check_elastic_ip(&path, allocation_id);
                    self.check_no_vip_fields(&path, address);
                    if let Some(first) = index_by_elastic_ip.insert(allocation_id, index) {
                        let message = format!("duplicate of addresses[{first}]: remove one of them");
                        self.error(format!("{path}.elastic_ip"), message);
                    }
                }
                _ => self.error(
                    path.as_str(),
                    "set either `ip` (a VIP in the nodes' subnet) or `elastic_ip` (an AWS allocation ID)",
                ),
            }
            self.check_private_ips(&path, address);
            self.check_virtual_router(&path, index, address, &mut vips);
        }
        if vips.by_ip.len() > FloatingIp::MAX_VIPS {
            let message = format!("too many VIPs: use at most {}", FloatingIp::MAX_VIPS);
            self.error("addresses", message);
        }
    }

    fn check_virtual_router(
        &mut self,
        path: &str,
        index: usize,
        address: &FloatingIp,
        vips: &mut VipIndices,
    ) {
        // Each VIP is a VRRP virtual router, and Elastic IPs are skipped here. `router_id` is the VRRP ID: the entry's
        // `id` field, or by default the last byte of the VIP.
        let Some((ip, router_id)) = address.virtual_router() else {
            return;
        };
        if let Some(message) = vip_error(ip) {
            self.error(format!("{path}.ip"), message);
        }
        if router_id == 0 {
            let message = "0 is not a valid VRRP ID: set `id` to a value from 1 to 255 that no other \
                 router in the network uses";
            self.error(format!("{path}.id"), message);
        }
        if let Some(first) = vips.by_ip.insert(ip, index) {
            let message = format!("duplicate of addresses[{first}]: remove one of them");
            self.error(format!("{path}.ip"), message);
        } else if let Some(first) = vips.by_router_id.insert((ip.is_ipv4(), router_id), index) {
            let message = format!(
                "{router_id} is already the VRRP ID of addresses[{first}]: set another `id` from 1 to 255"
            );
            self.error(format!("{path}.id"), message);
        }
    }

    fn check_no_vip_fields(&mut self, path: &str, address: &FloatingIp) {
        for (field, is_set) in [
            ("id", address.id.is_some()),
            ("interface", address.interface.is_some()),
            ("unicast", address.unicast),
            ("advert_interval", address.advert_interval.is_some()),
        ] {
            if is_set {
                let message = format!("`{field}` applies only to VIPs: remove it");
                self.error(format!("{path}.{field}"), message);
            }
        }
    }

    fn check_vrrp_settings(&mut self, path: &str, address: &FloatingIp) {
        if let Some(name) = &address.interface
            && !FloatingIp::is_usable_interface(name)
        {
            let message = format!(
                "{name:?} cannot carry a VIP: use the name of a network interface other than lo, as shown by `ip link`"
            );
            self.error(format!("{path}.interface"), message);
        }
        if let Some(interval) = address.advert_interval {
            // Require a multiple of 10 ms, because VRRP encodes the interval in centiseconds (RFC 9568, section 5.2.7).
            let millis = interval.duration().as_millis();
            if !(100..=30_000).contains(&millis) || !millis.is_multiple_of(10) {
                let message = format!(
                    "{interval} is not a valid advertisement interval: use a multiple of 10ms from 100ms to 30s"
                );
                self.error(format!("{path}.advert_interval"), message);
            }
        }
    }

    fn check_private_ips(&mut self, path: &str, address: &FloatingIp) {
        if address.elastic_ip.is_none() && !address.private_ips.is_empty() {
            let message = "`private_ips` applies only to Elastic IPs: remove it";
            self.error(format!("{path}.private_ips"), message);
        }
        for (index, network) in address.private_ips.iter().enumerate() {
            if network.address().is_ipv6() {
                let message = format!(
                    "{network} cannot hold an Elastic IP: use an IPv4 address or CIDR, such as 10.0.1.0/24"
                );
                self.error(format!("{path}.private_ips[{index}]"), message);
            }
        }
    }

    fn check_elastic_ip(&mut self, path: &str, allocation_id: &str) {
        // AWS resource IDs have 8 hex digits in the old format, and 17 in the current format.
        let digits = allocation_id.strip_prefix("eipalloc-").unwrap_or_default();
        if !matches!(digits.len(), 8 | 17) || !digits.bytes().all(|byte| byte.is_ascii_hexdigit()) {
            let message = format!(
                "{allocation_id:?} is not an allocation ID: use one such as eipalloc-0123456789abcdef0, as \
                 shown by `aws ec2 describe-addresses`"
            );
            self.error(format!("{path}.elastic_ip"), message);
        }
    }
}

fn vip_error(ip: IpAddr) -> Option<&'static str> {
    let is_link_local = match ip {
        IpAddr::V4(ip) => ip.is_link_local(),
        IpAddr::V6(ip) => ip.is_unicast_link_local(),
    };
    let is_broadcast = ip == IpAddr::V4(Ipv4Addr::BROADCAST);
    if ip.is_unspecified() || ip.is_multicast() || is_broadcast {
        Some("a VIP must be a unicast address: use a free address in the nodes' subnet")
    } else if ip.is_loopback() || is_link_local {
        Some(
            "remote clients cannot reach a loopback or link-local address: use a free address in the nodes' subnet",
        )
    } else {
        None
    }
}

#[cfg(test)]
mod tests {
    use crate::spec::load;

    const NO_ERROR: &str = "";

    #[test]
    fn only_valid_floating_ips_are_accepted() {
        for (addresses, expected_error) in [
            (
                "{ip: 192.0.2.10}, {ip: '2001:db8::10'}, {elastic_ip: eipalloc-0123456789abcdef0}",
                NO_ERROR,
            ),
            ("{ip: 192.0.2.10}, {ip: 198.51.100.10, id: 52}", NO_ERROR),
            (
                "{ip: 192.0.2.10, interface: bond0.20, unicast: true, advert_interval: 1s}",
                NO_ERROR,
            ),
            ("{ip: 192.0.2.10, interface: lo}", "cannot carry a VIP"),
            (
                r#"{ip: 192.0.2.10, interface: "a\n}"}"#,
                "cannot carry a VIP",
            ),
            ("{ip: 192.0.2.10, advert_interval: 1m}", "from 100ms to 30s"),
            (
                "{ip: 192.0.2.10, advert_interval: 125ms}",
                "multiple of 10ms",
            ),
            (
                "{elastic_ip: eipalloc-01234567, unicast: true}",
                "`unicast` applies only",
            ),
            (
                "{elastic_ip: eipalloc-01234567, private_ips: [10.0.1.7, 10.0.2.0/24]}",
                NO_ERROR,
            ),
            (
                "{elastic_ip: eipalloc-01234567, private_ips: ['fd00::/64']}",
                "private_ips[0]: fd00::/64 cannot hold",
            ),
            (
                "{ip: 192.0.2.10, private_ips: [10.0.1.7]}",
                "applies only to Elastic IPs",
            ),
            ("{}", "addresses[0]: set either `ip`"),
            (
                "{ip: 192.0.2.10, elastic_ip: eipalloc-01234567}",
                "set either `ip`",
            ),
            (
                "{ip: 192.0.2.10}, {ip: 198.51.100.10}",
                "addresses[1].id: 10 is already",
            ),
            (
                "{ip: 192.0.2.10}, {ip: 192.0.2.10, id: 4}",
                "addresses[1].ip: duplicate of",
            ),
            ("{ip: 192.0.2.10, id: 0}", "0 is not a valid VRRP ID"),
            ("{ip: '2001:db8::'}", "0 is not a valid VRRP ID"),
            ("{ip: 192.0.2.10, id: 256}", "an integer from 0 to 255"),
            ("{ip: 192.0.2.10/24}", "without a prefix length"),
            ("{ip: 224.0.0.18}", "must be a unicast address"),
            ("{ip: '::'}", "must be a unicast address"),
            ("{ip: 127.0.0.2}", "clients cannot reach"),
            ("{ip: 'fe80::1'}", "clients cannot reach"),
            ("{elastic_ip: 198.51.100.7}", "eipalloc-0123456789abcdef0"),
            (
                "{elastic_ip: eipalloc-01234567, id: 4}",
                "applies only to VIPs",
            ),
            (
                "{elastic_ip: eipalloc-01234567}, {elastic_ip: eipalloc-01234567}",
                "addresses[1].elastic_ip: duplicate of",
            ),
            ("{address: 192.0.2.10}", "unknown field \"address\""),
        ] {
            let result = load(&format!("version: 1\naddresses: [{addresses}]\n"));
            let error = result.err().map(|diagnostics| diagnostics.to_string());
            match expected_error {
                NO_ERROR => assert_eq!(error, None, "{addresses}"),
                fragment => assert!(
                    error.as_ref().is_some_and(|error| error.contains(fragment)),
                    "{addresses}: {error:?}"
                ),
            }
        }
    }

    #[test]
    fn too_many_vips_are_rejected() {
        let many: Vec<_> = (1..=13).map(|id| format!("{{ip: 192.0.2.{id}}}")).collect();
        let many = load(&format!("version: 1\naddresses: [{}]\n", many.join(", ")));
        assert!(many.unwrap_err().to_string().contains("at most 12"));
    }
}
