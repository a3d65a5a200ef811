import type { Schema } from '../../api/types';
import { Table } from '../../components/Table';
import { count, latency, NONE, percent } from '../../lib/format';

type Measure = [label: string, value: (subset: Schema['RolloutSubset']) => string];

const MEASURES: Measure[] = [
  ['Traffic', (subset) => `${subset.percent}%`],
  ['Healthy instances', (subset) => count(subset.instances)],
  ['Requests', (subset) => count(subset.requests)],
  ['Mean latency', (subset) => (subset.requests ? latency(subset.mean_latency_us) : NONE)],
];

/** The stable subset and the canary side by side. */
export function Comparison({ service, gates, stable, canary }: Schema['RolloutStatus']) {
  return (
    <Table
      label={`Stable and canary of ${service}`}
      columns={[
        { title: 'Measure', cell: ([label]) => label },
        { title: `Stable (${stable.name})`, numeric: true, cell: ([, value]) => value(stable) },
        { title: `Canary (${canary.name})`, numeric: true, cell: ([, value]) => value(canary) },
      ]}
      rows={[...MEASURES, ...gates.map(gateMeasure)]}
      rowKey={([label]) => label}
      empty={null}
    />
  );
}

function gateMeasure(gate: string, index: number): Measure {
  const outcome = gate.startsWith('errors') ? 'failed' : 'too slow';
  return [
    `Gate: ${gate}`,
    ({ bad, requests }) =>
      requests ? `${percent((bad[index] ?? 0) / requests)} ${outcome}` : NONE,
  ];
}
