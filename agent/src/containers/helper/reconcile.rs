//! Compares what an engine runs with what the helper has recorded, and decides on repairs. Pure.
//!
//! No decision depends on an event, so a missed event only delays a repair until the next listing.

use std::net::IpAddr;

use serde::{Deserialize, Serialize};

use crate::containers::protocol::{Attachment, Container, ListedContainer};

/// What the helper knows of one run of a container. It lasts until a reboot.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Record {
    pub(super) listed: ListedContainer,
    pub(super) inode: u64,
    /// Whether its image was checked by its ID, and what is wrong with that.
    image_fault: Option<Result<(), String>>,
    /// Why the last check of its image has decided nothing.
    #[serde(skip)]
    image_error: Option<String>,
    /// Whether it has started without the hook, in the network of another container.
    #[serde(default)]
    pub(super) is_unhooked_guest: bool,
    /// The secret with which the node's probes prove their origin.
    #[serde(default = "new_proof")]
    pub(super) proof: u64,
}

/// A running container, as its engine describes it.
#[derive(Clone, Debug)]
pub(super) struct Observed {
    pub(super) container: Container,
    /// The number of its network namespace.
    pub(super) inode: u64,
    pub(super) unready: Option<String>,
    pub(super) is_starting: bool,
    /// Its addresses, if the engine knows them.
    pub(super) interfaces: Option<Vec<IpAddr>>,
    pub(super) is_guest: bool,
}

/// What an engine says of an image.
#[derive(Clone, Debug)]
pub(super) enum ImageCheck {
    /// It has this fault, or none.
    Found(Option<String>),
    Gone,
    Failed(String),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Repair {
    /// Replace the record with a new one.
    Add,
    /// Record its health and addresses.
    Update,
    /// Check its image, and then attach or refuse it.
    CheckImage,
}

/// Returns what must be done, in order, for `record` to describe `observed`. Health comes before
/// the image, so that no failure of that check keeps requests away.
pub(super) fn repairs(observed: &Observed, record: Option<&Record>) -> Vec<Repair> {
    let is_same_run = |record: &&Record| {
        (record.inode, &record.listed.container.network)
            == (observed.inode, &observed.container.network)
    };
    let Some(record) = record.filter(is_same_run) else {
        return vec![Repair::Add, Repair::Update, Repair::CheckImage];
    };
    let mut updated = record.clone();
    updated.update(observed);
    let update = (updated.listed != record.listed).then_some(Repair::Update);
    update.into_iter().chain(record.image_fault.is_none().then_some(Repair::CheckImage)).collect()
}

impl Record {
    pub(super) fn new(container: Container, inode: u64, is_hooked: bool) -> Self {
        // A restarted container has another namespace. That of an entry stays open, so its number
        // is not reused.
        let listed =
            ListedContainer::new(format!("{}.{inode}", container.id), container, is_hooked);
        let (image_fault, image_error, proof) = (None, None, new_proof());
        Self { listed, inode, image_fault, image_error, is_unhooked_guest: false, proof }
    }

    /// Returns the name of its listeners in systemd's store.
    pub(super) fn sockets_name(&self) -> Option<String> {
        let Ok(Attachment::Listeners(number)) = self.listed.attachment else { return None };
        Some(format!("Listeners-{}-{number}", self.inode))
    }

    /// The name stays, because the name of the instance derives from it.
    pub(super) fn update(&mut self, observed: &Observed) {
        let listed = &mut self.listed;
        self.is_unhooked_guest = observed.is_guest && !listed.is_hooked;
        (listed.unready, listed.is_starting) = (observed.unready.clone(), observed.is_starting);
        listed.container.published.clone_from(&observed.container.published);
        if let Some(interfaces) = &observed.interfaces {
            listed.interfaces.clone_from(interfaces);
        }
    }

    pub(super) fn note_image(&mut self, check: ImageCheck) {
        self.image_fault = match check {
            ImageCheck::Found(fault) => Some(fault.map_or(Ok(()), Err)),
            // The hook has checked it before the container's first run.
            ImageCheck::Gone if self.listed.is_hooked => Some(Ok(())),
            ImageCheck::Gone => Some(Err(
                "its image is gone, so its labels may be the image's: recreate the container"
                    .to_owned(),
            )),
            ImageCheck::Failed(error) => {
                self.image_error = Some(error);
                None
            }
        };
    }

    /// Returns why its image keeps it out of the mesh.
    pub(super) fn image_refusal(&self) -> Option<String> {
        match &self.image_fault {
            Some(verdict) => verdict.clone().err(),
            None if self.listed.is_hooked || self.listed.platform().uses_cni() => None,
            None => {
                let cause = self.image_error.as_deref().unwrap_or("its engine has not responded");
                Some(format!("cannot check its image: {cause}"))
            }
        }
    }
}

/// Without entropy it aborts, because a known proof would open every pod.
fn new_proof() -> u64 {
    let mut bytes = [0; 8];
    aws_lc_rs::rand::fill(&mut bytes).unwrap_or_else(|_| std::process::abort());
    u64::from_le_bytes(bytes)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "tests fail by panicking")]

    use proptest::prelude::*;

    use super::*;
    use crate::containers::claim::tests::container;

    fn observed(run: u64, health: u8, address: u8) -> Observed {
        Observed {
            container: container(&[]),
            inode: run,
            unready: (health > 0).then(|| format!("state {health}")),
            is_starting: health == 1,
            is_guest: false,
            interfaces: Some(vec![[10, 0, 0, address].into()]),
        }
    }

    fn reconcile(record: &mut Option<Record>, observed: &Observed, image: &ImageCheck) {
        for repair in repairs(observed, record.as_ref()) {
            match repair {
                Repair::Add => {
                    *record = Some(Record::new(observed.container.clone(), observed.inode, false));
                }
                Repair::Update => record.as_mut().unwrap().update(observed),
                Repair::CheckImage => record.as_mut().unwrap().note_image(image.clone()),
            }
        }
    }

    #[test]
    fn container_that_the_hook_has_checked_needs_no_image() {
        let checks = [ImageCheck::Gone, ImageCheck::Failed("busy".to_owned())];
        for (check, want) in checks.iter().zip(["recreate", "busy"]) {
            for is_hooked in [true, false] {
                let mut record = Some(Record::new(container(&[]), 1, is_hooked));
                reconcile(&mut record, &observed(1, 0, 2), check);
                let record = record.unwrap();
                assert_eq!(record.listed.unready, None);
                assert_eq!(
                    record.image_refusal().map(|it| it.contains(want)),
                    (!is_hooked).then_some(true)
                );
            }
        }
    }

    proptest! {
        /// Each step changes the container. The hook, a failing engine or nobody notices.
        #[test]
        fn one_listing_repairs_whatever_was_missed(
            steps in prop::collection::vec((any::<bool>(), 0..4u8, 0..3u8, 0..5u8), 1..30),
            has_labeled_image in any::<bool>(),
        ) {
            let image = ImageCheck::Found(has_labeled_image.then(|| "it has a label".to_owned()));
            let (mut record, mut now) = (None::<Record>, observed(1, 0, 0));
            for (restarts, health, address, witness) in steps {
                now = observed(now.inode + u64::from(restarts), health, address);
                match witness {
                    0 if restarts => record = Some(Record::new(container(&[]), now.inode, true)),
                    1 => reconcile(&mut record, &now, &image),
                    2 => reconcile(&mut record, &now, &ImageCheck::Failed("busy".to_owned())),
                    // The helper restarts.
                    3 => record = serde_json::from_value(serde_json::json!(record)).unwrap(),
                    _ => {}
                }
                if let Some(late) = record.as_ref().filter(|it| !it.listed.is_hooked) {
                    prop_assert!(!has_labeled_image || late.image_refusal().is_some());
                }
            }
            reconcile(&mut record, &now, &image);
            prop_assert_eq!(repairs(&now, record.as_ref()), []);
            let record = record.unwrap();
            prop_assert_eq!(record.image_refusal().is_some(), has_labeled_image);
            let ListedContainer { unready, interfaces, .. } = record.listed;
            prop_assert_eq!((record.inode, unready), (now.inode, now.unready));
            prop_assert_eq!(Some(interfaces), now.interfaces);
        }
    }
}
