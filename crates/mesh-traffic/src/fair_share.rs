//! Max-min fair sharing of a limited number of slots.
//!
//! Anyone may take a free slot. Once none is left, the owner that holds the most gets no more. The
//! others use a margin above the capacity, and when that is gone too, the largest owner loses slots.

/// Who holds how many slots.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Holdings {
    own: usize,
    largest: usize,
    total: usize,
    owners: usize,
}

/// What happens to a request for a slot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Decision {
    /// It is granted.
    Admit,
    /// It is granted, and the largest owner loses this many slots.
    Evict(usize),
    /// Its owner has its share already.
    Refuse,
}

/// Returns how many slots beyond `capacity` may be held.
pub fn margin(capacity: usize) -> usize {
    (capacity / 16).max(4)
}

impl Holdings {
    /// Sums up the slots of the owner that asks, and those of each other one.
    pub fn new(own: usize, others: impl IntoIterator<Item = usize>) -> Self {
        let alone = Self { own, largest: own, total: own, owners: 1 };
        others.into_iter().filter(|held| *held > 0).fold(alone, |sum, held| Self {
            largest: sum.largest.max(held),
            total: sum.total + held,
            owners: sum.owners + 1,
            own,
        })
    }

    /// Decides on one more slot.
    pub fn decide(self, capacity: usize) -> Decision {
        let Self { own, largest, total, owners } = self;
        let margin = margin(capacity);
        match total.checked_sub(capacity) {
            None => Decision::Admit,
            // Owners of about the same size would otherwise take turns evicting each other.
            Some(_) if own >= capacity / owners.max(1) && own + margin >= largest => {
                Decision::Refuse
            }
            Some(excess) if excess < margin => Decision::Admit,
            Some(excess) => Decision::Evict(excess.min((largest - own).div_ceil(2))),
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn no_owner_is_refused_or_evicted_below_its_share(
            capacity in 8..200_usize, steps in prop::collection::vec((0..4_usize, 0..120_usize), 1..40),
        ) {
            let mut held = [0; 4];
            for (owner, wanted) in steps {
                held[owner] = held[owner].min(wanted);
                for _ in held[owner]..wanted {
                    let others = (0..4).filter(|other| *other != owner).map(|other| held[other]);
                    match Holdings::new(held[owner], others).decide(capacity) {
                        Decision::Refuse => {
                            prop_assert!(held.iter().sum::<usize>() >= capacity);
                            prop_assert!(held[owner] >= capacity / 4);
                            break;
                        }
                        Decision::Evict(count) => {
                            let largest = (0..4).max_by_key(|other| held[*other]).unwrap_or(0);
                            prop_assert!(largest != owner && held[largest] > capacity / 4);
                            held[largest] -= count;
                            prop_assert!(held[largest] >= held[owner]);
                        }
                        Decision::Admit => {}
                    }
                    held[owner] += 1;
                    prop_assert!(held.iter().sum::<usize>() <= capacity + margin(capacity));
                }
            }
        }
    }
}
