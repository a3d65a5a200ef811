// The `test` of every browser test. It fails on a violation of the content security policy, an
// uncaught error, a script's dialog or a request to another origin.

import { existsSync } from 'node:fs';
import { join } from 'node:path';
import {
  type BrowserContext,
  type Locator,
  type Page,
  test as base,
  expect,
} from '@playwright/test';
import axe from 'axe-core';

export { expect };

export const test = base.extend({
  context: async ({ context }, use) => {
    const faults: string[] = [];
    const documents = new Set<string>();
    context.on('weberror', (error) => faults.push(String(error.error().stack)));
    context.on('console', (message) => {
      if (/content.security.policy/i.test(message.text())) faults.push(message.text());
    });
    context.on('dialog', (dialog) => {
      if (dialog.type() !== 'beforeunload') faults.push(`dialog: ${dialog.message()}`);
      void dialog.accept();
    });
    context.on('request', (request) => {
      const { origin } = new URL(request.url());
      if (request.isNavigationRequest() && !request.frame().parentFrame()) documents.add(origin);
      if (!documents.has(origin)) faults.push(`request to ${request.url()}`);
    });
    await useFreshAssets(context);
    await use(context);
    expect(faults).toEqual([]);
  },
});

/** With MESH_UI_ASSETS, serves that directory instead of the embedded files, under the real policy. */
export async function useFreshAssets(context: BrowserContext): Promise<void> {
  const dir = process.env.MESH_UI_ASSETS;
  if (!dir) return;
  const file = ({ pathname }: URL) => join(dir, pathname === '/' ? 'index.html' : pathname);
  await context.route(
    (url) => existsSync(file(url)),
    async (route) => {
      const url = new URL(route.request().url());
      const real = (await context.request.get(`${url.origin}/session`)).headers();
      const headers = { 'content-security-policy': real['content-security-policy'] ?? '' };
      await route.fulfill({ path: file(url), headers });
    },
  );
}

export async function signIn(page: Page, link: string): Promise<void> {
  await page.goto(link);
  await expect(connection(page)).toHaveText('Live');
}

export async function signInWithToken(page: Page, url: string, token: string): Promise<void> {
  await page.goto(url);
  await page.getByLabel('API token').fill(token);
  await button(page, 'Sign in').click();
  await expect(connection(page)).toHaveText('Live');
}

/** Opens a view, such as `services/orders`, without reloading the page. */
export async function open(page: Page, view: string): Promise<void> {
  await page.goto(new URL(`#/${view}`, page.url()).href);
}

type Scope = Page | Locator;

export const connection = (page: Page) => page.getByRole('status', { name: 'Connection' });
export const card = (page: Page, name: string) => page.getByRole('region', { name, exact: true });
export const button = (scope: Scope, name: string) =>
  scope.getByRole('button', { name, exact: true });
export const link = (scope: Scope, name: string | RegExp) =>
  scope.getByRole('link', { name, exact: true });
export const row = (scope: Scope, text: string | RegExp) =>
  scope.getByRole('row').filter({ hasText: text });

export async function expectAccessible(page: Page): Promise<void> {
  if (!(await page.evaluate(() => 'axe' in window))) await page.evaluate(axe.source);
  const violations = await page.evaluate(async () => {
    const injected = (window as unknown as { axe: typeof axe }).axe;
    const { violations } = await injected.run({ resultTypes: ['violations'], preload: false });
    return violations.flatMap(({ id, nodes }) =>
      nodes.map((node) => `${id}: ${node.html} ${node.failureSummary ?? ''}`),
    );
  });
  expect.soft(violations, page.url()).toEqual([]);
}
