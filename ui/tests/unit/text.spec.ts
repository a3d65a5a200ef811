import { expect, test } from '@playwright/test';
import { mesh } from '../../src/lib/command.ts';
import { latency, percent, rate } from '../../src/lib/format.ts';

test('commands quote their arguments and omit empty ones', () => {
  expect(mesh('why', ['web', '', "/a'b;$(id)"], { header: ['a: 1', 'b: 2'], since: '' })).toBe(
    "mesh why web '/a'\\''b;$(id)' --header 'a: 1' --header 'b: 2'",
  );
  expect(mesh('apply', [], { message: '-x' })).toBe('mesh apply --message=-x');
});

test('rounding never hides a failure', () => {
  expect([null, 0, 0.0001, 0.123, 0.9999, 1].map(percent).join(' ')).toBe(
    '– 0% <0.1% 12.3% 99.9% 100%',
  );
  expect([0.01, 34.84, 1234, 12_345].map(rate).join(' ')).toBe('<0.1/s 34.8/s 1,234/s 12.3k/s');
  expect([500, 708_000, 999_700].map(latency).join(', ')).toBe('0.5 ms, 708 ms, 1 s');
});
