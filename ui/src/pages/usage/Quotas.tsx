import { useApi } from '../../api/query';
import type { Schema } from '../../api/types';
import { Status } from '../../components/Badge';
import { Card } from '../../components/Card';
import { useFilter } from '../../components/controls';
import { Loaded } from '../../components/Loaded';
import { Empty } from '../../components/Notice';
import { Table } from '../../components/Table';
import { Ago } from '../../components/Time';
import { NONE, bytes, count, percent } from '../../lib/format';
import type { Health } from '../../lib/health';
import { ServiceLink } from '../../widgets/names';

type Allowance = Schema['QuotaStatus'] & Schema['QuotaKeyStatus'];

const UNUSED = { key: {}, used: 0, granted: 0 };

export function Quotas() {
  const query = useApi('/v1/quotas', {}, 'traffic');
  const matches = useFilter();
  if (query.data?.length === 0) return null;
  const rows = (query.data ?? [])
    .flatMap((quota) =>
      (quota.keys.length ? quota.keys : [UNUSED]).map((key): Allowance => ({ ...quota, ...key })),
    )
    .filter((row) => matches(row.service, row.name, keyText(row)));
  return (
    <Card title="Quotas" hint="In the current day or month">
      <Loaded query={query}>
        {() => (
          <Table
            label="Quotas"
            rows={rows}
            rowKey={(row) => JSON.stringify([row.service, row.name, row.key])}
            empty={<Empty icon="usage" title="No quota matches" />}
            columns={[
              { title: 'Service', cell: (row) => <ServiceLink name={row.service} /> },
              { title: 'Quota', cell: (row) => row.name },
              { title: 'Key', cell: (row) => keyText(row) || NONE },
              { title: 'Status', sort: share, cell: (row) => <Status {...health(row)} /> },
              { title: 'Used', numeric: true, sort: (row) => row.used, cell: usedText },
              {
                title: 'Mode',
                secondary: true,
                cell: (row) => (row.enforced ? 'Enforce' : 'Audit'),
              },
              { title: 'Resets', secondary: true, cell: (row) => <Ago at={row.resets_at} /> },
            ]}
          />
        )}
      </Loaded>
    </Card>
  );
}

function keyText({ key }: Allowance): string {
  return Object.entries(key)
    .map((entry) => entry.join('='))
    .join(', ');
}

function share({ used, limit, granted }: Allowance): number {
  return limit + granted ? used / (limit + granted) : 1;
}

function usedText({ unit, used, limit, granted }: Allowance): string {
  const format = unit === 'bytes' ? bytes : count;
  return `${format(used)} of ${format(limit + granted)}`;
}

function health(row: Allowance): Health {
  if (share(row) >= 1) return { tone: row.enforced ? 'bad' : 'warn', label: 'Used up' };
  return { tone: share(row) >= 0.8 ? 'warn' : 'good', label: `${percent(share(row))} used` };
}
