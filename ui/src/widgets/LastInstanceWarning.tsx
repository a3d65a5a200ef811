import { get } from '../api/client';
import { useQuery } from '../api/query';
import type { Schema } from '../api/types';
import { Notice } from '../components/Notice';

/** Warns if taking `instances` out of service leaves a service or subset without any. */
export function LastInstanceWarning({ instances }: { instances: Schema['Instance'][] }) {
  const leaving = instances.map(({ node, spec }) => `${node}/${spec.id}`);
  const { data } = useQuery(leaving.join(), 'state', async () => {
    const names = [...new Set(instances.map(({ spec }) => spec.service))];
    const services = names.map((service) => get('/v1/services/{service}', { service }));
    return (await Promise.all(services)).flatMap((service) => emptied(service, leaving));
  });
  if (!data?.length) return null;
  return (
    <Notice tone="warn">
      This leaves no healthy instance of <strong>{data.join(', ')}</strong>. Requests that need one
      will fail.
    </Notice>
  );
}

function emptied({ summary, endpoints }: Schema['ServiceAnswer'], leaving: string[]): string[] {
  const usable = endpoints.filter(({ state }) => state === 'healthy' || state === 'suspect');
  const staying = usable.filter(({ node, instance }) => !leaving.includes(`${node}/${instance}`));
  if (usable.length && !staying.length) return [summary.service];
  return [...new Set(usable.flatMap(({ subsets }) => subsets))]
    .filter((subset) => !staying.some(({ subsets }) => subsets.includes(subset)))
    .map((subset) => `${summary.service} subset ${subset}`);
}
