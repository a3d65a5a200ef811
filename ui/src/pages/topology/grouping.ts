// Groups service names so that a large mesh fits on a screen.

export interface Group {
  /** A name, a prefix such as `pay-*`, or an alphabetical range such as `auth..cart`. */
  id: string;
  members: string[];
}

/** Returns whether the group with this id contains `name`. */
export function contains(id: string, name: string): boolean {
  const [first = '', last] = id.split('..');
  if (last !== undefined) return first <= name && name <= last;
  return id.endsWith('-*') ? `${name}-`.startsWith(id.slice(0, -1)) : id === name;
}

/**
 * Divides `names` into at most `max` groups. Names stay by themselves if they fit. Otherwise they
 * are grouped by the shortest prefix that tells some apart, or else into alphabetical ranges.
 */
export function group(names: string[], max: number): Group[] {
  const sorted = names.toSorted();
  if (sorted.length <= max) return sorted.map((name) => ({ id: name, members: [name] }));
  let groups = byPrefix(sorted, 1);
  for (let depth = 2; groups.length === 1; depth++) groups = byPrefix(sorted, depth);
  return groups.length <= max ? groups : byRange(sorted, max);
}

function byPrefix(names: string[], depth: number): Group[] {
  const groups = new Map<string, string[]>();
  for (const name of names) {
    const prefix = name.split('-').slice(0, depth).join('-');
    groups.set(prefix, [...(groups.get(prefix) ?? []), name]);
  }
  return [...groups].map(([prefix, members]) => named(`${prefix}-*`, members));
}

function byRange(names: string[], max: number): Group[] {
  // Aim for as many groups as each has members.
  const size = Math.ceil(Math.max(names.length / max, Math.sqrt(names.length)));
  return Array.from({ length: Math.ceil(names.length / size) }, (_, index) => {
    const members = names.slice(index * size, (index + 1) * size);
    return named([members[0], members.at(-1)].join('..'), members);
  });
}

function named(id: string, members: string[]): Group {
  return { id: members.length === 1 ? members.join() : id, members };
}
