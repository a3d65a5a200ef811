// A Vite plugin that adds the license notices of the bundled packages to the build. Vite's own
// `build.license` misses the packages that only a worker imports.

import { readdirSync, readFileSync } from 'node:fs';
import { join } from 'node:path';
import type { Plugin } from 'vite';

const ALLOWED = new Set(['MIT', 'ISC', 'BSD-2-Clause', 'BSD-3-Clause', 'Apache-2.0']);

interface Lockfile {
  packages: Record<string, { version: string; license?: string; dev?: boolean }>;
}

export function licenses(): Plugin {
  const root = join(import.meta.dirname, '..');
  return {
    name: 'licenses',
    generateBundle() {
      const lock = JSON.parse(readFileSync(join(root, 'package-lock.json'), 'utf8')) as Lockfile;
      const notices = ['The mesh dashboard includes the following third-party software.'];
      for (const [path, { version, license = 'none', dev }] of Object.entries(lock.packages)) {
        if (path === '' || dev) continue;
        const name = path.replace(/^.*node_modules\//, '');
        if (!ALLOWED.has(license))
          this.error(`${name} has a license that is not allowed: ${license}`);
        const file = readdirSync(join(root, path)).find((file) => /^licen[cs]e/i.test(file));
        if (!file) this.error(`${name} has no license file`);
        const text = readFileSync(join(root, path, file), 'utf8').trim();
        notices.push(`${name} ${version} (${license})\n\n${text}`);
      }
      const source = notices.join(`\n\n${'-'.repeat(80)}\n\n`) + '\n';
      this.emitFile({ type: 'asset', fileName: 'assets/licenses.txt', source });
    },
  };
}
