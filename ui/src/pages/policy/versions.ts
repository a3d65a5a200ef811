// Loads policy files and versions.

import { get } from '../../api/client';
import { type Query, useQuery } from '../../api/query';
import type { Schema } from '../../api/types';

/** The text of each file, by name. */
export type Files = Map<string, string>;

export async function loadFiles(version: number): Promise<Files> {
  if (version === 0) return new Map();
  const { files } = await get('/v1/policy/versions/{version}', { version: String(version) });
  return new Map(files.map(([name = '', text = '']) => [name, text]));
}

/** Returns the history entry of a version, if it is still retained. */
export async function loadInfo(version: number): Promise<Schema['VersionInfo'] | undefined> {
  const { versions } = await get('/v1/policy/versions', { before: version + 1, limit: 1 });
  return versions.find((info) => info.version === version);
}

export interface ActivePolicy {
  version: number;
  files: Files;
  objects: Schema['PolicyEntry'][];
}

export function useActivePolicy(): Query<ActivePolicy> {
  return useQuery('active', 'policy', async () => {
    const { version, objects } = await get('/v1/policy', {});
    return { version, objects, files: await loadFiles(version) };
  });
}

/** Splits a stored name such as `shop//main.toml` into its source and its path. */
export function splitSource(file: string): { source?: string; path: string } {
  const at = file.indexOf('//');
  return at < 0 ? { path: file } : { source: file.slice(0, at), path: file.slice(at + 2) };
}
