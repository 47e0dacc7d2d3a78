//! What keepalived is told. It follows from the spec and the machine's interfaces alone, so that no node that comes or goes changes it:
//! what changes is in files whose numbers keepalived adds to its priority (keepalived.conf(5), `track_file`).

use std::net::IpAddr;

use super::files::Files;

/// A node on which HAProxy serves comes before all on which it does not.
pub(super) const SERVES: &str = "128\n";
/// The priority of a node without HAProxy and without a place. With all that is added and taken away it stays within 1 and 254.
const PRIORITY: u8 = 60;

/// An address that this machine can have.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Reached {
    pub(super) address: IpAddr,
    /// Its VRRP id.
    pub(super) id: u8,
    /// The interface that is in its network.
    pub(super) interface: String,
}

/// What a node adds to its priority, by its place in the order of nodes for an address; none where it has no place. No two of the first
/// are alike, since all that are alike take an address at once when its node dies.
pub(super) fn place(place: Option<usize>, is_drained: bool) -> &'static str {
    match place {
        _ if is_drained => "-50\n",
        Some(0) => "40\n",
        Some(1) => "30\n",
        Some(2) => "20\n",
        Some(3) => "10\n",
        _ => "0\n",
    }
}

/// The file that has keepalived move the addresses that are `reached`.
///
/// # Errors
/// When the files are where keepalived cannot name them.
pub(super) fn configuration(files: &Files, reached: &[Reached]) -> Result<String, String> {
    let directory = files.directory().display().to_string();
    if directory.contains(|c: char| c.is_control() || "\"\\$~!#".contains(c)) {
        return Err(format!(
            "keepalived cannot read files in {directory:?}; set data_dir to a path without special characters"
        ));
    }
    let track = |name: &str, file: &std::path::Path| {
        let file = file.display();
        format!("track_file {name} {{\n    file \"{file}\"\n    weight 1\n}}\n")
    };
    let mut text = format!(
        "# Written by hafleet.\nglobal_defs {{\n    vrrp_garp_master_refresh 60\n}}\n{}",
        track("serves", &files.serves())
    );
    for one in reached {
        let Reached {
            address,
            id,
            interface,
        } = one;
        let family = if address.is_ipv4() { "v4" } else { "v6" };
        text.push_str(&track(
            &format!("place-{family}-{id}"),
            &files.place(*address),
        ));
        text.push_str(&format!(
            "vrrp_instance address-{family}-{id} {{
    interface {interface}
    state BACKUP
    version 3
    virtual_router_id {id}
    priority {PRIORITY}
    advert_int 0.3
    virtual_ipaddress {{
        {address}
    }}
    track_file {{
        serves
        place-{family}-{id}
    }}
}}
"
        ));
    }
    Ok(text)
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;

    #[test]
    fn priorities_stay_in_bounds_and_a_node_that_serves_comes_first() {
        let number = |text: &str| text.trim().parse::<i32>().unwrap();
        let base = i32::from(PRIORITY);
        let places = [Some(0), Some(3), Some(4), None].map(|at| number(place(at, false)));
        assert_eq!(places, [40, 10, 0, 0]);
        let drained = number(place(Some(0), true));
        assert!(base + drained >= 1);
        assert!(base + places[0] + number(SERVES) <= 254);
        assert!(base + drained + number(SERVES) > base + places[0]);
    }

    #[test]
    fn both_families_may_have_one_id() {
        let reached = ["192.0.2.10", "2001:db8::a"].map(|address| Reached {
            address: address.parse().unwrap(),
            id: 10,
            interface: "eth0".into(),
        });
        let text = configuration(&Files::of(Path::new("/var/lib/hafleet")), &reached).unwrap();
        for line in [
            "file \"/var/lib/hafleet/vrrp/place-2001:db8::a\"",
            "vrrp_instance address-v4-10 {",
            "vrrp_instance address-v6-10 {",
        ] {
            assert_eq!(text.matches(line).count(), 1, "{text}");
        }
        let odd = Files::of(Path::new("/srv/\"\n}"));
        assert!(configuration(&odd, &reached).is_err());
    }
}
