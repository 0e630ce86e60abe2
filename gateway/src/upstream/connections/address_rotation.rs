//! Spreads an endpoint's connections over the addresses of its name, which may stand for several members.

use std::net::SocketAddr;

use parking_lot::Mutex;

/// Gives each attempt to connect the next address. By chance, all connections could lead to one member, and none
/// would be left when it freezes.
#[derive(Debug, Default)]
pub(super) struct AddressRotation {
    previous: Mutex<Option<SocketAddr>>,
}

impl AddressRotation {
    /// Orders the addresses for one attempt. The first attempt keeps their order, so gateways begin at different ones.
    pub(super) fn order(&self, found: &mut [SocketAddr]) {
        let mut previous = self.previous.lock();
        if let Some(previous) = *previous {
            found.sort_unstable();
            found.rotate_left(found.partition_point(|address| *address <= previous));
        }
        *previous = found.first().copied();
    }
}

/// Returns true if another of these addresses may be that of another member. One member often has an address of each
/// IP version.
pub(super) fn has_other_member(found: &[SocketAddr], peer: SocketAddr) -> bool {
    found.iter().any(|other| *other != peer && other.is_ipv4() == peer.is_ipv4())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_address_is_first_in_turn_however_the_name_server_orders_them() {
        let rotation = AddressRotation::default();
        let first = |hosts: &[u8]| {
            let mut found: Vec<_> = hosts.iter().map(|host| SocketAddr::from(([10, 0, 0, *host], 1))).collect();
            rotation.order(&mut found);
            found[0].to_string()
        };
        let firsts = [&[2, 3, 1][..], &[2, 1, 3], &[3, 2, 1], &[4, 3]].map(first);
        assert_eq!(firsts, ["10.0.0.2:1", "10.0.0.3:1", "10.0.0.1:1", "10.0.0.3:1"]);
    }

    #[test]
    fn the_two_addresses_of_localhost_are_one_member() {
        let found = ["127.0.0.1:1", "[::1]:1", "127.0.0.2:1"].map(|address| address.parse().unwrap());
        assert!(!has_other_member(&found[..2], found[0]));
        assert!(has_other_member(&found, found[0]));
    }
}
