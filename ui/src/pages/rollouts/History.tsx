import type { Schema } from '../../api/types';
import { Status } from '../../components/Badge';
import { Table } from '../../components/Table';
import { Ago } from '../../components/Time';
import { count, words } from '../../lib/format';
import type { Tone } from '../../lib/traffic';

export type Release = Schema['ReleaseInfo'];

const TONES: Partial<Record<Release['state'], Tone>> = {
  serving: 'good',
  rejected: 'bad',
  failed: 'bad',
};

/** The releases of one service, newest first. */
export function History({ service, releases }: { service: string; releases: Release[] }) {
  const rows = releases.filter((release) => release.service === service);
  if (!rows.length) return null;
  return (
    <Table
      label={`Releases of ${service}`}
      columns={[
        { title: 'Release', cell: ({ subset }) => subset },
        {
          title: 'State',
          cell: ({ state }) => <Status tone={TONES[state] ?? 'neutral'} label={words(state)} />,
        },
        { title: 'Instances', numeric: true, cell: ({ instances }) => count(instances) },
        { title: 'Since', cell: ({ since }) => <Ago at={since} /> },
        { title: 'Reason', cell: ({ reason }) => <span class="wrap">{reason}</span> },
      ]}
      rows={rows}
      rowKey={({ meta }) => JSON.stringify(meta)}
      empty={null}
    />
  );
}
