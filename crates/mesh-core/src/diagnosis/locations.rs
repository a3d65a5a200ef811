//! How well a place fits a trouble: whether the bad exchanges are there, and only bad ones.

use std::collections::BTreeSet;

use super::causes::Observed;
use super::context::hosts_with;
use super::explanations::Trouble;
use crate::evidence::{Cell, evidence};
use crate::name::NodeName;

/// A place holds a trouble if its share of bad exchanges is this many times that of the rest.
const CONTRAST: f64 = 4.0;
/// The most that healthy exchanges inside a place speak against it. Those of callers that have no
/// symptom count less, because their requests may differ.
const MISFIT_MAX: f64 = 8.0;
const OTHER_CALLERS_MAX: f64 = 2.0;
/// The places that are tried for one trouble, of each kind.
const PLACES_MAX: usize = 6;

/// The exchanges of one troubled service, by instance and calling host.
pub(super) struct Locations<'a> {
    cells: Vec<&'a Cell>,
    /// The hosts of the service, or of the instance that differs. They stand in if there are no
    /// cells.
    hosts: BTreeSet<&'a NodeName>,
    /// The hosts of the callers that have a symptom, or none if only an instance has.
    sufferers: BTreeSet<&'a NodeName>,
    /// Whether an instance is clearly worse than its siblings.
    is_one_instance: bool,
    /// For each place that holds the trouble, which cells are in it.
    fitting: Vec<Vec<bool>>,
}

/// The bad exchanges, and all.
#[derive(Clone, Copy, Default)]
struct Count {
    bad: u64,
    of: u64,
}

impl Count {
    fn of<'a>(cells: impl Iterator<Item = &'a Cell>) -> Self {
        cells.fold(Self::default(), |sum, cell| Self {
            bad: sum.bad.saturating_add(cell.bad),
            of: sum.of.saturating_add(cell.of),
        })
    }

    fn share(self) -> f64 {
        self.bad as f64 / self.of.max(1) as f64
    }
}

impl<'a> Locations<'a> {
    /// Takes the instances on the hosts that `is_counted`.
    pub(super) fn new(
        observed: Observed<'a>, trouble: &Trouble<'a>, is_counted: impl Fn(&NodeName) -> bool,
    ) -> Self {
        let (state, root) = (observed.state, trouble.root);
        let all = observed.symptoms.places.cells.get(&root.dst).into_iter().flatten();
        let mut cells = Vec::from_iter(all.filter(|cell| is_counted(&cell.node)));
        if cells.iter().all(|cell| cell.bad == 0) {
            cells.clear();
        }
        let callers = trouble.symptoms.iter().filter_map(|it| state.services.get(it.src.as_str()));
        let mut found = Self {
            cells,
            hosts: hosts_with(state, root),
            sufferers: callers.flat_map(|caller| caller.instances.keys()).collect(),
            is_one_instance: root.instance.is_some(),
            fitting: Vec::new(),
        };
        let mut places = Vec::from_iter(found.instances());
        for node in found.hosts() {
            places.push(found.select(|cell| cell.node == *node));
        }
        // The network cannot make an application respond with errors.
        if !root.is_error_response() {
            for node in found.hosts() {
                places.push(found.select(|cell| cell.node == *node || cell.from == *node));
            }
            let paths = found.paths().into_iter();
            places.extend(paths.map(|path| found.select(|cell| ends(cell) == path)));
        }
        found.fitting = places.into_iter().filter(|place| found.holds(place)).collect();
        found
    }

    /// Returns the hosts that may hold the trouble, at either end.
    pub(super) fn hosts(&self) -> BTreeSet<&'a NodeName> {
        let only = self.hosts.iter().copied().filter(|_| self.hosts.len() == 1);
        self.worst().flat_map(|cell| [&cell.node, &cell.from]).chain(only).collect()
    }

    /// Returns the pairs of hosts between which the trouble may be.
    pub(super) fn paths(&self) -> BTreeSet<(&'a NodeName, &'a NodeName)> {
        self.worst().filter(|cell| cell.from != cell.node).map(ends).collect()
    }

    /// Returns whether the instances on `node` have a part in the trouble.
    pub(super) fn includes(&self, node: &NodeName) -> bool {
        let own = Count::of(self.cells.iter().copied().filter(|cell| cell.node == *node));
        match self.cells.as_slice() {
            [] => self.hosts.contains(node),
            all => own.bad > 0 && own.share() * CONTRAST >= Count::of(all.iter().copied()).share(),
        }
    }

    /// Returns what speaks against the place of the cells that `is_inside`, if it holds the
    /// trouble.
    pub(super) fn misfit(&self, is_inside: impl Fn(&Cell) -> bool) -> Option<f64> {
        let place = self.select(is_inside);
        self.holds(&place).then(|| self.healthy_part(&place))
    }

    /// The same for the instances on `node`, which is known without cells too.
    pub(super) fn misfit_of_host(&self, node: &NodeName) -> Option<f64> {
        let is_evident = self.is_one_instance || self.cells.is_empty();
        let is_only_there = is_evident && self.hosts.iter().eq([&node]);
        self.misfit(|cell| cell.node == *node).or(is_only_there.then_some(0.0))
    }

    /// Returns what speaks against a cause that reaches all instances and all callers' hosts.
    pub(super) fn misfit_of_service(&self) -> f64 {
        self.healthy_part(&self.select(|_| true))
    }

    /// Returns whether the service is clearly healthy in some place.
    pub(super) fn is_confined(&self) -> bool {
        self.is_one_instance || self.misfit_of_service() > OTHER_CALLERS_MAX
    }

    /// Returns what speaks against a fault of all instances or of one, whichever fits better.
    pub(super) fn misfit_of_instances(&self) -> f64 {
        let single = self.instances().filter(|place| self.holds(place));
        single.map(|place| self.healthy_part(&place)).fold(self.misfit_of_service(), f64::min)
    }

    fn instances(&self) -> impl Iterator<Item = Vec<bool>> {
        let keys = BTreeSet::from_iter(self.worst().map(|cell| (&cell.node, &cell.instance)));
        keys.into_iter().map(|key| self.select(|cell| (&cell.node, &cell.instance) == key))
    }

    fn worst(&self) -> impl Iterator<Item = &'a Cell> + use<'a> {
        let mut bad = Vec::from_iter(self.cells.iter().copied().filter(|cell| cell.bad > 0));
        bad.sort_by_key(|cell| std::cmp::Reverse(cell.bad));
        bad.into_iter().take(PLACES_MAX)
    }

    fn select(&self, is_inside: impl Fn(&Cell) -> bool) -> Vec<bool> {
        self.cells.iter().copied().map(is_inside).collect()
    }

    fn count(&self, is_counted: impl Fn(usize) -> bool) -> Count {
        Count::of(
            self.cells.iter().copied().enumerate().filter(|(at, _)| is_counted(*at)).map(|it| it.1),
        )
    }

    fn holds(&self, place: &[bool]) -> bool {
        let (inside, outside) = (self.count(|at| place[at]), self.count(|at| !place[at]));
        inside.bad > outside.bad && inside.share() >= CONTRAST * outside.share()
    }

    /// Returns the evidence that some of `place` is healthy: what a smaller place leaves out of it.
    fn healthy_part(&self, place: &[bool]) -> f64 {
        let suffers =
            |at: usize| self.sufferers.is_empty() || self.sufferers.contains(&self.cells[at].from);
        let by_other = self.fitting.iter().map(|other| {
            let bound = self.count(|at| other[at]).share() / 2.0;
            let health = |is_sufferer: bool| {
                let rest = self.count(|at| place[at] && !other[at] && suffers(at) == is_sufferer);
                -evidence(rest.bad, rest.of, bound)
            };
            health(true).clamp(0.0, MISFIT_MAX).max(health(false).clamp(0.0, OTHER_CALLERS_MAX))
        });
        by_other.fold(0.0, f64::max)
    }
}

fn ends(cell: &Cell) -> (&NodeName, &NodeName) {
    ((&cell.from).min(&cell.node), (&cell.from).max(&cell.node))
}
