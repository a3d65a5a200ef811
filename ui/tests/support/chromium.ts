import { existsSync } from 'node:fs';
import { delimiter, join } from 'node:path';

const onPath = (process.env.PATH ?? '').split(delimiter).map((dir) => join(dir, 'chromium'));

/** Starts the system's Chromium. Playwright never downloads a browser of its own. */
export const LAUNCH_OPTIONS = {
  executablePath: process.env.MESH_CHROMIUM ?? onPath.find((path) => existsSync(path)),
  args: ['--disable-gpu', '--disable-quic', '--no-proxy-server'],
};
