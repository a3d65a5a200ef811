import { defineConfig } from '@playwright/test';
import { LAUNCH_OPTIONS } from './tests/support/chromium.ts';

export default defineConfig({
  // One mesh at a time, and no retries: a flaky test is a bug.
  workers: 1,
  retries: 0,
  forbidOnly: true,
  timeout: 240_000,
  expect: { timeout: 60_000 },
  reporter: 'list',
  use: {
    launchOptions: LAUNCH_OPTIONS,
    viewport: { width: 1440, height: 900 },
    actionTimeout: 60_000,
    screenshot: 'only-on-failure',
  },
  projects: [
    { name: 'unit', testDir: 'tests/unit' },
    { name: 'browser', testDir: 'tests', testIgnore: 'unit/**' },
    { name: 'measure', testDir: 'tools', testMatch: 'measure.ts', timeout: 0 },
    { name: 'screenshots', testDir: 'tools', testMatch: 'screenshots.ts', timeout: 0 },
  ],
});
