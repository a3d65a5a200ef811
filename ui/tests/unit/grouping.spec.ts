import { expect, test } from '@playwright/test';
import { contains, group } from '../../src/pages/topology/grouping.ts';

const many = (name: (index: number) => string) =>
  Array.from({ length: 300 }, (_, index) => name(index));

const MESHES = {
  'teams as prefixes': many((index) => `team${index % 12}-app${index}`),
  'one common prefix': many((index) => `corp-team${index % 12}-app${index}`),
  'numbered names': many((index) => `svc-${index}`),
  'no prefixes': many((index) => `app${index}`),
  'a name that is also a prefix': ['pay', 'payments', ...many((index) => `pay-${index}`)],
};

for (const [name, names] of Object.entries(MESHES)) {
  test(`groups are few, complete and can be opened: ${name}`, () => {
    const groups = group(names, 30);
    expect(groups.length).toBeGreaterThan(1);
    expect(groups.length).toBeLessThanOrEqual(30);
    expect(groups.flatMap(({ members }) => members).sort()).toEqual(names.toSorted());
    for (const { id, members } of groups) {
      expect(names.filter((name) => contains(id, name)).sort()).toEqual(members);
    }
  });
}

test('names that fit are not grouped', () => {
  expect(group(['pay-b', 'pay-a'], 2).map(({ id }) => id)).toEqual(['pay-a', 'pay-b']);
  expect(group(['pay-b', 'pay-a', 'web'], 2).map(({ id }) => id)).toEqual(['pay-*', 'web']);
});
