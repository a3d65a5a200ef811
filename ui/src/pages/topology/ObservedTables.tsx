// The tables of a proposal. A proposed service has no page yet, so its name is not a link.

import type { Schema } from '../../api/types';
import { Card } from '../../components/Card';
import { Empty } from '../../components/Notice';
import { Table } from '../../components/Table';
import { Ago } from '../../components/Time';
import { NONE, count } from '../../lib/format';
import { linkId } from './model';

const LISTED_MAX = 6;

/** Lists the first few distinct values. */
function summarize(values: (string | number | null | undefined)[]): string {
  const distinct = [...new Set(values.filter((value) => value != null))];
  const more =
    distinct.length > LISTED_MAX ? ` and ${count(distinct.length - LISTED_MAX)} more` : '';
  return distinct.length ? distinct.slice(0, LISTED_MAX).join(', ') + more : NONE;
}

export function ObservedCalls({ rules }: { rules: Schema['ProposedRule'][] }) {
  return (
    <Card title="Observed calls" hint="The proposal allows each of these">
      <Table
        label="Observed calls"
        rows={rules}
        rowKey={linkId}
        pageSize={15}
        empty={<Empty icon="search" title="No calls" />}
        columns={[
          {
            title: 'From',
            cell: ({ from }) => <span class="name">{from}</span>,
            sort: ({ from }) => from,
          },
          { title: 'To', cell: ({ to }) => <span class="name">{to}</span>, sort: ({ to }) => to },
          {
            title: 'Connections',
            numeric: true,
            cell: (rule) => count(rule.connections),
            sort: (rule) => rule.connections,
          },
          {
            title: 'Last seen',
            numeric: true,
            cell: (rule) => <Ago at={rule.last_seen} />,
            sort: (rule) => rule.last_seen,
          },
        ]}
      />
    </Card>
  );
}

export function ProposedServices({
  services,
}: {
  services: [string, Schema['ProposedService']][];
}) {
  const rows = services.map(([name, { instances = {}, is_adopted }]) => ({
    name,
    state: is_adopted ? 'Adopted' : 'Proposed',
    hosts: Object.keys(instances),
    instances: Object.values(instances),
  }));
  return (
    <Card title="Proposed services">
      <Table
        label="Proposed services"
        rows={rows}
        rowKey={({ name }) => name}
        pageSize={15}
        empty={<Empty icon="search" title="No service matches" />}
        columns={[
          { title: 'Service', cell: ({ name }) => <span class="name">{name}</span> },
          { title: 'State', cell: ({ state }) => state, sort: ({ state }) => state },
          { title: 'Hosts', cell: ({ hosts }) => summarize(hosts) },
          {
            title: 'Unit',
            secondary: true,
            cell: (row) => summarize(row.instances.map(({ unit }) => unit)),
          },
          {
            title: 'User',
            secondary: true,
            cell: (row) => summarize(row.instances.map(({ user }) => user)),
          },
          { title: 'Port', cell: (row) => summarize(row.instances.map(({ port }) => port)) },
          {
            title: 'Plaintext from',
            cell: ({ instances }) =>
              instances.some((instance) => instance.public)
                ? 'Any client'
                : summarize(instances.flatMap((instance) => instance.except_from)),
          },
        ]}
      />
    </Card>
  );
}

export function CoverageGaps({ gaps }: { gaps: Schema['CoverageGap'][] }) {
  if (!gaps.length) return null;
  return (
    <Card title="Not covered" hint="For the whole fleet">
      <Table
        label="Not covered"
        rows={gaps}
        rowKey={({ kind, subject }) => `${kind} ${subject}`}
        empty={null}
        columns={[
          { title: 'What', cell: ({ subject }) => <p class="subject">{subject}</p> },
          { title: 'Reason', cell: ({ reason }) => <p class="subject">{reason}</p> },
          { title: 'Hosts', cell: ({ nodes }) => summarize(nodes) },
        ]}
      />
    </Card>
  );
}
