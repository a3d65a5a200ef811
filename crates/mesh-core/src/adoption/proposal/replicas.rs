//! Decides which programs are replicas of one service, and names the services.
//!
//! An equal unit name is not enough: PostgreSQL for production and for staging have the same one,
//! and one service would open each to the other's callers. New holders of a floating address do
//! share a service, because each gets the other's callers at a move.

use std::collections::{BTreeMap, BTreeSet};

use super::graph::{CallGraph, Program};
use crate::name::ServiceName;

/// A partition of the programs. A group has the position of its first member.
struct Groups<'a> {
    graph: &'a CallGraph<'a>,
    group_of: Vec<usize>,
    members: Vec<Vec<usize>>,
    callees: Vec<Vec<usize>>,
    callers: Vec<Vec<usize>>,
}

/// Returns the service of each program.
pub(super) fn name_programs(
    graph: &CallGraph<'_>, mut taken: BTreeSet<ServiceName>,
) -> Vec<ServiceName> {
    let (mut groups, programs) = (Groups::new(graph), graph.programs.iter().enumerate());
    let (mut by_name, mut by_label) = (BTreeMap::new(), BTreeMap::<_, Vec<usize>>::new());
    let mut holders = BTreeMap::new();
    for (position, program) in programs.clone() {
        let Some(service) = program.service else { continue };
        let group = *by_name.entry(service).or_insert(position);
        groups.move_to(position, group);
        holders.extend(program.dialed.iter().map(|address| (address, group)));
        if group == position && !program.is_declared {
            by_label.entry(&program.label).or_default().push(group);
        }
    }
    for (position, program) in programs.filter(|(_, program)| program.service.is_none()) {
        let similar = by_label.entry(&program.label).or_default();
        let mut sharing = program.dialed.iter().filter_map(|address| holders.get(address).copied());
        if let Some(group) = sharing.find(|group| groups.has_room(position, *group)) {
            groups.move_to(position, group);
        } else if !similar.iter().any(|group| groups.try_join(position, *group)) {
            similar.push(position);
        }
        holders.extend(program.dialed.iter().map(|address| (address, groups.group_of[position])));
    }
    taken.extend(by_name.keys().copied().cloned());
    let mut names = BTreeMap::new();
    let name = |group: &usize| {
        let first = &graph.programs[*group];
        let is_unique = by_label.get(&first.label).is_none_or(|similar| similar.len() == 1);
        let is_shared = groups.members[*group].len() > 1;
        let new = || free_name(first, is_unique || is_shared, &mut taken);
        names.entry(*group).or_insert_with(|| first.service.cloned().unwrap_or_else(new)).clone()
    };
    groups.group_of.iter().map(name).collect()
}

fn free_name(
    first: &Program<'_>, is_plain: bool, taken: &mut BTreeSet<ServiceName>,
) -> ServiceName {
    let Program { label, node, .. } = first;
    let mut number = usize::from(!is_plain);
    loop {
        let text = match number {
            0 => label.clone(),
            1 => format!("{label}-{node}"),
            _ if format!("{label}-2").parse::<ServiceName>().is_ok() => format!("{label}-{number}"),
            _ => format!("service-{number}"),
        };
        if let Ok(name) = text.parse::<ServiceName>()
            && taken.insert(name.clone())
        {
            return name;
        }
        number += 1;
    }
}

impl<'a> Groups<'a> {
    fn new(graph: &'a CallGraph<'a>) -> Self {
        let count = graph.programs.len();
        let (mut callees, mut callers) = (vec![Vec::new(); count], vec![Vec::new(); count]);
        for (caller, callee) in graph.calls.keys() {
            callees[*caller].push(*callee);
            callers[*callee].push(*caller);
        }
        let members = (0..count).map(|position| vec![position]).collect();
        Self { graph, group_of: (0..count).collect(), members, callees, callers }
    }

    /// Moves `program`, which is the last of its group.
    fn move_to(&mut self, program: usize, group: usize) {
        self.members[self.group_of[program]].pop();
        self.members[group].push(program);
        self.group_of[program] = group;
    }

    /// A service has one instance on each host.
    fn has_room(&self, program: usize, group: usize) -> bool {
        let programs = &self.graph.programs;
        self.members[group].iter().all(|member| programs[*member].node != programs[program].node)
    }

    /// Adds `program` to `group`, unless the rules would then allow a call that was not seen.
    fn try_join(&mut self, program: usize, group: usize) -> bool {
        if !self.has_room(program, group) {
            return false;
        }
        // Every rule of the group has a call of at least one of any two members, and a rule that is
        // new to the group lacks a call of one of them.
        let sample = Vec::from_iter(self.members[group].iter().copied().take(2).chain([program]));
        self.move_to(program, group);
        let fits = sample.iter().all(|member| {
            self.all_neighbors(&sample, &self.callees, |callee| self.was_seen(*member, callee))
                && self.all_neighbors(&sample, &self.callers, |from| self.was_seen(from, *member))
        });
        if !fits {
            self.move_to(program, program);
        }
        fits
    }

    /// Returns whether `holds` is true for all members of the groups of the neighbors of `sample`.
    fn all_neighbors(
        &self, sample: &[usize], neighbors: &[Vec<usize>], holds: impl Fn(usize) -> bool,
    ) -> bool {
        let mut visited = BTreeSet::new();
        let all = sample.iter().flat_map(|member| &neighbors[*member]);
        let groups = all.map(|neighbor| self.group_of[*neighbor]);
        let unique = groups.filter(|group| visited.insert(*group));
        unique.flat_map(|group| &self.members[group]).all(|member| holds(*member))
    }

    /// Calls within a host stay outside the mesh, so a rule adds nothing to them.
    fn was_seen(&self, caller: usize, callee: usize) -> bool {
        self.graph.programs[caller].node == self.graph.programs[callee].node
            || self.graph.calls.contains_key(&(caller, callee))
    }
}
