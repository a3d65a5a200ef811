//! The connections that reach a container without the mesh, which its table counts. Pure.

use std::collections::BTreeMap;
use std::net::IpAddr;

use mesh_core::api::Condition;
use mesh_core::catalog::ContainerPlatform;
use mesh_core::remedy;
use serde_json::Value;

use super::claim::Claim;
use super::protocol::{DirectCount, ListedContainer, Listing};

/// Fewer refusals of one client may be a person trying something.
const REFUSALS_MIN: u64 = 3;

/// Parses what `nft -j` prints for the sets of counts.
pub(super) fn parse_counts(output: &[u8]) -> Vec<DirectCount> {
    let count = |element: &Value| {
        let (key, counter) = (&element["elem"]["val"]["concat"], &element["elem"]["counter"]);
        Some(DirectCount {
            from: key[0].as_str()?.parse().ok()?,
            is_udp: key[1] == "udp" || key[1] == 17,
            port: u16::try_from(key[2].as_u64()?).ok()?,
            count: counter["packets"].as_u64()?,
        })
    };
    let mut all = Vec::new();
    for document in serde_json::Deserializer::from_slice(output).into_iter::<Value>() {
        let Ok(document) = document else { break };
        let sets = document["nftables"].as_array().into_iter().flatten();
        all.extend(sets.filter_map(|it| it["set"]["elem"].as_array()).flatten().filter_map(count));
    }
    all.sort();
    all
}

/// The direct clients of one container.
pub(super) struct DirectClients<'a> {
    listing: &'a Listing,
    listed: &'a ListedContainer,
    counts: &'a [DirectCount],
    pub(super) claim: Claim,
}

impl<'a> DirectClients<'a> {
    /// Returns those of each container whose table has been read.
    pub(super) fn all(listing: &'a Listing) -> impl Iterator<Item = Self> {
        listing.containers.iter().filter(|it| it.attachment.is_ok()).filter_map(move |listed| {
            let counts = listed.direct.as_deref()?;
            Some(Self { listing, listed, counts, claim: Claim::of(&listed.container, false).ok()? })
        })
    }

    /// Returns the refused or the admitted connections since the listing `before`, by client.
    pub(super) fn since(&self, before: &Listing, refused: bool) -> BTreeMap<IpAddr, u64> {
        let earlier = before.containers.iter().find(|it| it.key == self.listed.key);
        let earlier = earlier.and_then(|it| it.direct.as_deref()).unwrap_or_default();
        let mut new = BTreeMap::new();
        for now in self.counted().filter(|now| self.is_refused(now) == refused) {
            let key = |it: &DirectCount| (it.from, it.port, it.is_udp);
            let old =
                earlier.binary_search_by_key(&key(now), key).map_or(0, |at| earlier[at].count);
            // A table that is loaded again starts at zero.
            *new.entry(now.from).or_default() += now.count.checked_sub(old).unwrap_or(now.count);
        }
        new
    }

    /// Returns a warning for the private client that was refused most often.
    pub(super) fn refusal(&self) -> Option<Condition> {
        let is_private = |from: IpAddr| match from {
            IpAddr::V4(ip) => ip.is_private() || ip.octets()[0] == 100 && ip.octets()[1] >> 6 == 1,
            IpAddr::V6(ip) => ip.is_unique_local(),
        };
        let refused = || self.counted().filter(|it| self.is_refused(it));
        // FTP uses another port for each transfer. An attached client is no scanner.
        let attempts = |one: &DirectCount| match self.attached(one.from) {
            Some(_) => refused().filter(|it| it.from == one.from).map(|it| it.count).sum(),
            None => one.count,
        };
        let refused = refused().filter(|it| attempts(it) >= REFUSALS_MIN);
        let known = refused.filter(|it| is_private(it.from) || self.attached(it.from).is_some());
        let DirectCount { from, port, is_udp, .. } = known.max_by_key(|it| it.count)?;
        let client = self.attached(*from);
        let fix = match client {
            _ if *is_udp => remedy::open_container_port(format!("{port}/udp")),
            Some(_) if !self.claim.carries(*port) => remedy::declare_container_port(port),
            Some(_) => remedy::watch_services(),
            None => remedy::admit_container_client(port),
        };
        let (container, protocol) = (&self.listed.container, if *is_udp { "UDP " } else { "" });
        let client = client.map_or_else(|| from.to_string(), |it| it.container.to_string());
        let service = &self.claim.instance.file.service;
        let message = format!(
            "{container} of {service} refuses {client}, which connects to its {protocol}port \
             {port} without the mesh"
        );
        let fix = self.claim.with_grant(fix.into());
        let warning = Condition::warning("container_refused", Some(service.clone()), message, fix);
        Some(warning.about(self.listed.name()))
    }

    /// Leaves out attached clients that found a container down. A pod's address is always
    /// redirected.
    fn counted(&self) -> impl Iterator<Item = &'a DirectCount> {
        let refuses_while_down = self.listed.platform() != ContainerPlatform::Kubernetes;
        self.counts.iter().filter(move |it| {
            let is_carried = !it.is_udp && self.claim.carries(it.port);
            !(refuses_while_down && is_carried && self.attached(it.from).is_some())
        })
    }

    fn is_refused(&self, count: &DirectCount) -> bool {
        let Claim { instance, is_open, .. } = &self.claim;
        !(*is_open
            || instance.options.direct_ports.contains(&count.port)
            || count.is_udp && self.claim.has_udp_port(count.port))
    }

    fn attached(&self, address: IpAddr) -> Option<&'a ListedContainer> {
        let mut all = self.listing.containers.iter();
        all.find(|listed| listed.attachment.is_ok() && listed.addresses().contains(&address))
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "tests fail by panicking")]

    use serde_json::json;

    use super::*;
    use crate::containers::claim::tests::container;
    use crate::containers::protocol::Attachment;

    /// The container is at 10.0.0.1, and another attached one at 10.0.0.2.
    fn listing(from: &str, protocol: &str, port: u16, count: u64) -> Listing {
        let key = json!({ "concat": [from, protocol, port] });
        let element = json!({ "elem": { "val": key, "counter": { "packets": count } } });
        let output = json!({ "nftables": [{ "set": { "elem": [element] } }] });
        let listed = |last: u8| {
            let container = container(&[("port", "80"), ("direct_ports", "81,83-84/udp")]);
            let mut listed = ListedContainer::new(last.to_string(), container, true);
            listed.attachment = Ok(Attachment::Listeners(1));
            listed.interfaces = vec![[10, 0, 0, last].into()];
            listed.direct = (last == 1).then(|| parse_counts(format!("{{}}\n{output}").as_bytes()));
            listed
        };
        Listing { containers: vec![listed(1), listed(2)], ..Listing::default() }
    }

    #[test]
    fn refusal_has_the_remedy_for_its_client() {
        for (from, protocol, port, count, want) in [
            ("10.0.0.9", "tcp", 80, 3, Some("give that client the label")),
            ("10.0.0.2", "tcp", 82, 3, Some("add 82 to the label mesh.port")),
            ("10.0.0.2", "udp", 80, 3, Some("add 80/udp to the label mesh.direct_ports")),
            ("10.0.0.2", "tcp", 80, 3, None),
            ("10.0.0.9", "tcp", 81, 3, None),
            ("10.0.0.9", "udp", 83, 3, None),
            ("10.0.0.9", "tcp", 83, 3, Some("give that client the label")),
            ("10.0.0.9", "tcp", 80, 2, None),
            ("192.0.2.9", "tcp", 80, 3, None),
        ] {
            let listing = listing(from, protocol, port, count);
            let fix = DirectClients::all(&listing).next().unwrap().refusal().map(|it| it.fix);
            assert_eq!(fix.is_some(), want.is_some(), "{from} {port}: {fix:?}");
            assert!(fix.unwrap_or_default().contains(want.unwrap_or_default()), "{from} {port}");
        }
    }

    #[test]
    fn refusals_at_changing_ports_add_up_for_an_attached_client() {
        for (from, is_reported) in [("10.0.0.2", true), ("10.0.0.9", false)] {
            let mut listing = listing(from, "tcp", 40_000, 1);
            let counts = listing.containers[0].direct.as_mut().unwrap();
            let first = counts[0];
            counts.extend([40_001, 40_002].map(|port| DirectCount { port, ..first }));
            let refusal = DirectClients::all(&listing).next().unwrap().refusal();
            assert_eq!(refusal.is_some(), is_reported, "{from}");
        }
    }

    #[test]
    fn each_connection_counts_once() {
        let counted = |count| listing("10.0.0.9", "tcp", 81, count);
        for (before, now, want) in [(3, 5, 2), (5, 5, 0), (5, 1, 1)] {
            let now = counted(now);
            let clients = DirectClients::all(&now).next().unwrap();
            assert_eq!(
                Vec::from_iter(clients.since(&counted(before), false).into_values()),
                [want]
            );
            assert!(clients.since(&counted(before), true).is_empty());
        }
    }
}
