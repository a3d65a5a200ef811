// Runs the binaries in $MESH_BIN.

import { type ChildProcessWithoutNullStreams, execFile, spawn } from 'node:child_process';
import { once } from 'node:events';
import { mkdtempSync } from 'node:fs';
import { tmpdir } from 'node:os';
import { join, resolve } from 'node:path';
import { setTimeout as sleep } from 'node:timers/promises';
import { promisify } from 'node:util';

export const BIN = resolve(
  process.env.MESH_BIN ?? join(import.meta.dirname, '../../../target/debug'),
);
const DEADLINE_MS = 60_000;
const LINK = /http:\/\/\S+#\/login\?code=[0-9a-f]+(?=\n)/g;

export type Env = Record<string, string>;

/** The settings of a real mesh in the caller's environment must not reach a test. */
const environment = (env: Env) => ({ PATH: process.env.PATH, HOME: '/nonexistent', ...env });

export function temporaryDirectory(): string {
  return mkdtempSync(join(tmpdir(), 'mesh-ui-'));
}

/** Runs `mesh`, and returns its output. */
export async function mesh(args: string[], env: Env = {}): Promise<string> {
  const options = { env: environment(env), timeout: DEADLINE_MS };
  return (await promisify(execFile)(join(BIN, 'mesh'), args, options)).stdout;
}

/** Calls `attempt` until it returns without throwing. */
export async function eventually<T>(attempt: () => T | Promise<T>): Promise<T> {
  const deadline = Date.now() + DEADLINE_MS;
  for (;;) {
    try {
      return await attempt();
    } catch (error) {
      if (Date.now() > deadline) throw error;
    }
    await sleep(50);
  }
}

/** No process outlives the tests, even after a failure. */
const children: ChildProcessWithoutNullStreams[] = [];
process.on('exit', () => children.forEach((child) => child.kill('SIGKILL')));

export class Daemon {
  readonly #child: ChildProcessWithoutNullStreams;
  #output = '';
  #linksUsed = 0;

  constructor(binary: string, args: string[], env: Env = {}) {
    const child = spawn(join(BIN, binary), args, { env: environment(env) });
    this.#child = child;
    for (const stream of [child.stdout, child.stderr]) {
      stream.on('data', (data: Buffer) => (this.#output += data.toString()));
    }
    children.push(child);
  }

  /** Waits for the match of the global `pattern` with this index in the output. */
  match(pattern: RegExp, index = 0): Promise<string> {
    return eventually(() => {
      const found = this.#output.match(pattern)?.[index];
      if (!found) throw new Error(`no ${pattern.source} in:\n${this.#output.slice(-4000)}`);
      return found;
    });
  }

  /** Returns a fresh one-time link of `mesh ui` or `mesh dev --demo`. */
  link(): Promise<string> {
    if (this.#linksUsed > 0) this.#child.stdin.write('\n');
    return this.match(LINK, this.#linksUsed++);
  }

  async kill(): Promise<void> {
    if (this.#child.exitCode !== null || this.#child.signalCode !== null) return;
    this.#child.kill('SIGKILL');
    await once(this.#child, 'exit');
  }
}
