//! Decides which of a key's links a request uses, and when another link is worth a handshake. The
//! logic is pure.

use mesh_link::Load;

/// Maximum links per source, destination and agent on one worker.
pub(crate) const LINKS_PER_KEY_MAX: usize = 2;

/// What a request should do, given the links for its key. Each number is an index into them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum LinkChoice {
    /// Use this link.
    Use(usize),
    /// Use this link, and open another in the background.
    Add(usize, SaturationReason),
    /// Open a link and wait for it.
    Open,
}

/// The reason one link is not enough.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum SaturationReason {
    /// The link is close to its peer's stream limit.
    Full,
    /// A bulk transfer on the link makes other streams queue behind it in the transport's buffers.
    Bulk,
}

/// Chooses among `loads`, which are in order of preference. A second link is only used while the
/// first is saturated, so that it becomes idle again afterwards.
pub(super) fn choose(loads: &[Load]) -> LinkChoice {
    let open = || loads.iter().enumerate().filter(|(_, load)| load.open);
    if let Some((index, _)) = open().find(|(_, load)| saturation(load).is_none()) {
        return LinkChoice::Use(index);
    }
    let best = open().min_by_key(|(_, load)| (is_nearly_full(load), load.bulk, load.streams));
    let Some((index, load)) = best else { return LinkChoice::Open };
    match saturation(load) {
        Some(reason) if open().count() < LINKS_PER_KEY_MAX => {
            let is_full = load.streams >= load.streams_max;
            if is_full { LinkChoice::Open } else { LinkChoice::Add(index, reason) }
        }
        _ => LinkChoice::Use(index),
    }
}

fn saturation(load: &Load) -> Option<SaturationReason> {
    if is_nearly_full(load) {
        return Some(SaturationReason::Full);
    }
    (load.bulk > 0).then_some(SaturationReason::Bulk)
}

/// Returns whether a link is near its stream limit. The margin covers the streams that arrive
/// during a handshake.
fn is_nearly_full(load: &Load) -> bool {
    load.streams >= load.streams_max - load.streams_max / 4
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn second_link_is_only_opened_and_used_under_saturation() {
        let load = |streams, bulk| Load { open: true, streams, streams_max: 100, bulk };
        let shut = Load { open: false, ..load(0, 0) };
        use LinkChoice::{Add, Open, Use};
        let cases: &[(&str, &[Load], LinkChoice)] = &[
            ("none", &[], Open),
            ("retired", &[shut], Open),
            ("idle", &[load(0, 0)], Use(0)),
            ("busy", &[load(74, 0)], Use(0)),
            ("nearly full", &[load(75, 0)], Add(0, SaturationReason::Full)),
            ("full", &[load(100, 0)], Open),
            ("bulk", &[load(3, 1)], Add(0, SaturationReason::Bulk)),
            ("bulk, and another retired", &[shut, load(3, 1)], Add(1, SaturationReason::Bulk)),
            ("the first is preferred", &[load(70, 0), load(0, 0)], Use(0)),
            ("the second while there is bulk", &[load(1, 1), load(9, 0)], Use(1)),
            ("the second while the first is full", &[load(100, 0), load(9, 0)], Use(1)),
            ("bulk on both: the one with less", &[load(2, 2), load(40, 1)], Use(1)),
            ("bulk rather than full", &[load(100, 0), load(9, 4)], Use(1)),
            ("both full: no third", &[load(100, 0), load(99, 0)], Use(1)),
        ];
        for (name, loads, want) in cases {
            assert_eq!(choose(loads), *want, "{name}");
        }
    }
}
