//! Finds a canary whose responses succeed, but are far smaller than stable's or of another type.
//! That may be intended, so it holds a rollout and never rolls one back.

use serde::{Deserialize, Serialize};

use super::judge::{BAD_MIN, STEP_EVIDENCE};
use super::slice_verdict::{Certainty, Difference};
use crate::evidence::{evidence, excess_evidence, threshold};

/// A size's class is its number of binary digits, up to this.
const CLASS_MAX: usize = 20;
/// A body has collapsed if it is this many classes below nine in ten of stable's.
const COLLAPSE_CLASSES: usize = 3;
/// The share of the canary's bodies that may differ.
const SHARE_MAX: f64 = 0.25;
/// What a media type contains, and its name. Any other type comes after these.
const TYPES: [(&str, &str); 5] =
    [("json", "JSON"), ("html", "HTML"), ("xml", "XML"), ("image/", "images"), ("text/", "text")];

/// The sizes and media types of response bodies.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct BodyCounts {
    /// By the number of binary digits of the size.
    sizes: Vec<u64>,
    /// JSON, HTML, XML, images, text and all others.
    types: Vec<u64>,
    /// Those that were compressed.
    encoded: u64,
}

impl BodyCounts {
    /// Returns what [`record`](Self::record) takes for the header `content_type`.
    pub fn type_of(content_type: &[u8]) -> usize {
        let text = String::from_utf8_lossy(content_type).to_ascii_lowercase();
        let media_type = text.split(';').next().unwrap_or_default();
        TYPES.iter().position(|(part, _)| media_type.contains(part)).unwrap_or(TYPES.len())
    }

    /// Counts a body of `bytes`.
    pub fn record(&mut self, bytes: u64, media_type: usize, is_encoded: bool) {
        let class = (u64::BITS - bytes.leading_zeros()) as usize;
        add_at(&mut self.sizes, class.min(CLASS_MAX), 1);
        add_at(&mut self.types, media_type.min(TYPES.len()), 1);
        self.encoded += u64::from(is_encoded);
    }

    pub(super) fn add(&mut self, other: &Self) {
        add_all(&mut self.sizes, &other.sizes, CLASS_MAX + 1);
        add_all(&mut self.types, &other.types, TYPES.len() + 1);
        self.encoded = self.encoded.saturating_add(other.encoded);
    }

    /// Returns how these bodies of a canary fall short of those of `stable`.
    pub(super) fn collapse(&self, stable: &Self, slices: usize) -> Option<Difference> {
        let (count, usual_count) = (sum(&self.sizes), sum(&stable.sizes));
        if count.min(usual_count) < BAD_MIN {
            return None;
        }
        let judge = |(bad, usual, what): (u64, u64, String)| {
            let bad = bad.min(count);
            let against = evidence(bad, count, SHARE_MAX)
                .min(excess_evidence((bad, count), (usual, usual_count)));
            (against > 0.0).then(|| Difference {
                certainty: match against >= threshold(STEP_EVIDENCE, slices) {
                    true => Certainty::Probable,
                    false => Certainty::Hint,
                },
                evidence: against,
                text: format!(
                    "{bad} of {count} responses {what}, and on stable {usual} of {usual_count}"
                ),
            })
        };
        let found = [self.small(stable), self.of_other_type(stable)].into_iter().flatten();
        found.filter_map(judge).max_by_key(|difference| difference.certainty)
    }

    /// Returns how many bodies are small here and in `stable`, and what that means.
    fn small(&self, stable: &Self) -> Option<(u64, u64, String)> {
        let below = |side: &Self, class: usize| sum(side.sizes.get(..class).unwrap_or(&side.sizes));
        let (count, usual_count) = (sum(&self.sizes), sum(&stable.sizes));
        let usual = (0..=CLASS_MAX).rfind(|class| below(stable, *class) <= usual_count / 10)?;
        let class = usual.checked_sub(COLLAPSE_CLASSES).filter(|class| *class > 0)?;
        // A build that begins to compress has smaller bodies for a good reason.
        let as_usual = stable.encoded as f64 / usual_count as f64 * count as f64;
        let compressed = self.encoded.saturating_sub(as_usual as u64);
        let what = format!("had under {} bytes", 1_u64 << (class - 1));
        Some((below(self, class).saturating_sub(compressed), below(stable, class), what))
    }

    /// Returns how many bodies lack the type that nine in ten of `stable` have.
    fn of_other_type(&self, stable: &Self) -> Option<(u64, u64, String)> {
        let others = |side: &Self, at: usize| {
            sum(&side.types).saturating_sub(side.types.get(at).copied().unwrap_or(0))
        };
        let at = (0..TYPES.len()).find(|at| others(stable, *at) <= sum(&stable.types) / 10)?;
        Some((others(self, at), others(stable, at), format!("were not {}", TYPES[at].1)))
    }
}

/// Adds the first `classes` of `more`, which is untrusted.
pub(super) fn add_all(sums: &mut Vec<u64>, more: &[u64], classes: usize) {
    more.iter().take(classes).enumerate().for_each(|(at, count)| add_at(sums, at, *count));
}

pub(super) fn add_at(counts: &mut Vec<u64>, at: usize, count: u64) {
    counts.resize(counts.len().max(at + 1), 0);
    counts[at] = counts[at].saturating_add(count);
}

pub(super) fn sum(counts: &[u64]) -> u64 {
    counts.iter().copied().fold(0, u64::saturating_add)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_collapse_of_size_or_type_holds_a_canary() {
        let bodies = |all: &[(u64, &str, bool)]| {
            let mut counts = BodyCounts::default();
            for (bytes, media_type, is_encoded) in all.iter().cycle().take(40) {
                counts.record(*bytes, BodyCounts::type_of(media_type.as_bytes()), *is_encoded);
            }
            counts
        };
        let json = |bytes| (bytes, "application/json; charset=utf-8", false);
        let gzip = |bytes| (bytes, "application/json", true);
        for (stable, canary, found) in [
            (&[json(3_700)][..], &[json(2)][..], Some("40 of 40 responses had under 256 bytes")),
            (&[gzip(500)], &[json(2)], Some("had under 32 bytes")),
            (&[json(3_700)], &[(4_000, "text/html", false)], Some("were not JSON")),
            (&[json(3_700)], &[json(900)], None),
            (&[json(3_700)], &[gzip(100)], None),
            (&[json(3_700), json(2)], &[json(2), json(3_700)], None),
            (&[json(2)], &[json(3_700)], None),
            (&[json(900)], &[(900, "application/vnd.api+json", false)], None),
        ] {
            let text = bodies(canary).collapse(&bodies(stable), 100);
            let text = text.filter(|it| it.certainty == Certainty::Probable).map(|it| it.text);
            assert_eq!(text.is_some(), found.is_some(), "{canary:?}: {text:?}");
            assert!(text.unwrap_or_default().contains(found.unwrap_or_default()), "{canary:?}");
        }
    }
}
