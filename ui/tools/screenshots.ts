// Saves a screenshot of every view of the demo in test-results/, and updates those in docs/images.

import { rmSync } from 'node:fs';
import { join } from 'node:path';
import { expect, open, signIn, test } from '../tests/support/fixtures.ts';
import { Daemon, temporaryDirectory } from '../tests/support/process.ts';
import { VIEWS } from '../tests/support/views.ts';

/** How long the demo runs first, so that the charts have something to show. */
const WARM_UP_SECONDS = Number(process.env.MESH_UI_WARM_UP_SECONDS ?? 130);

const PUBLISHED: Record<string, string> = {
  'light-1440-': 'dashboard-overview.png',
  'dark-1440-topology': 'dashboard-topology.png',
};

test('screenshots', async ({ page }, info) => {
  const dir = temporaryDirectory();
  const demo = new Daemon('mesh', ['dev', '--demo', '--keep', dir]);
  await signIn(page, await demo.link());
  await page.waitForTimeout(WARM_UP_SECONDS * 1000);
  for (const [colorScheme, width] of [
    ['light', 1440],
    ['dark', 1440],
    ['light', 375],
  ] as const) {
    await page.emulateMedia({ colorScheme });
    await page.setViewportSize({ width, height: 900 });
    for (const [view, text] of Object.entries(VIEWS)) {
      await open(page, view);
      await expect(page.getByRole('main')).toContainText(text);
      await expect(page.getByRole('progressbar')).toHaveCount(0);
      await page.waitForTimeout(200);
      const name = `${colorScheme}-${width}-${view}`;
      await page.screenshot({
        path: info.outputPath(`${name.replace(/\W+/g, '-')}.png`),
        fullPage: true,
      });
      const published = PUBLISHED[name];
      if (published)
        await page.screenshot({ path: join(import.meta.dirname, '../../docs/images', published) });
    }
  }
  await demo.kill();
  rmSync(dir, { recursive: true, force: true });
});
