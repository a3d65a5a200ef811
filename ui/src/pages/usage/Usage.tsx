import { post } from '../../api/client';
import { useAction, useQuery } from '../../api/query';
import type { Schema } from '../../api/types';
import { Card } from '../../components/Card';
import { Field, Filter, useFilter } from '../../components/controls';
import { Loaded } from '../../components/Loaded';
import { Empty, Notice } from '../../components/Notice';
import { Page } from '../../components/Page';
import { type Column, Table } from '../../components/Table';
import { now } from '../../lib/clock';
import { mesh } from '../../lib/command';
import { download } from '../../lib/download';
import { NONE, bytes, count, dateTime, plural, words } from '../../lib/format';
import { replace, useParam, withParams } from '../../lib/router';
import { ServiceLink } from '../../widgets/names';
import { Quotas } from './Quotas';
import { UsageCharts, meterName } from './UsageCharts';

type Row = Schema['UsageRow'];

/** As many as the ledger keeps. */
const MONTHS = 25;
const FORMATS = [
  ['csv', 'CSV'],
  ['focus', 'FOCUS'],
  ['cloudevents', 'CloudEvents'],
] as const;

export function Usage() {
  const period = useParam('period') || monthsAgo(0);
  const by = useParam('by');
  const chosen = useParam('meter');
  const [service, meter] = chosen ? chosen.split('/') : [];
  const month = { from: period, through: period };
  const meters = useQuery(period, 'traffic', () => post('/v1/usage', { ...month, by: [] }));
  const selection = { ...month, service, meter, by: by ? [by] : undefined };
  const query = useQuery(JSON.stringify(selection), 'traffic', () => post('/v1/usage', selection));
  const save = useAction(async (format: Schema['UsageFormat']) => {
    const file = await post('/v1/usage/export', { query: selection, format });
    download(file.file_name, file.text, file.content_type);
  });
  const gaps = query.data?.gaps ?? [];
  const months = Array.from({ length: MONTHS }, (_, index) => monthsAgo(index));
  return (
    <Page
      title="Usage"
      description="Metered requests, bytes and cost. Days and months are in UTC."
      command={mesh('usage', service ? [service] : [], { meter, period, by })}
    >
      <div class="row">
        <Choice label="Month" param="period" value={period} options={months} />
        <Choice
          label="Meter"
          param="meter"
          value={chosen}
          options={['', ...(meters.data?.rows.map(meterName) ?? [])]}
        />
        <Choice
          label="Group by"
          param="by"
          value={by}
          options={['', ...(query.data?.keys ?? [])]}
        />
        <div class="row push">
          {FORMATS.map(([format, label]) => (
            <button
              key={format}
              type="button"
              class="button"
              disabled={save.pending}
              onClick={() => save.run(format)}
            >
              Download {label}
            </button>
          ))}
        </div>
      </div>
      {save.error && <Notice tone="bad">{save.error.message}</Notice>}
      {gaps.length > 0 && (
        <Notice tone="warn">
          The totals may be too low. See the {plural(gaps.length, 'gap')} below.
        </Notice>
      )}
      {Boolean(query.data?.rows.length) && <UsageCharts selection={selection} />}
      <Card title="Totals" actions={<Filter label="Filter usage" />}>
        <Loaded query={query}>{(report) => <Totals {...report} />}</Loaded>
      </Card>
      <Quotas />
      {gaps.length > 0 && <Gaps gaps={gaps} />}
    </Page>
  );
}

function monthsAgo(months: number): string {
  const today = new Date(now());
  return new Date(Date.UTC(today.getUTCFullYear(), today.getUTCMonth() - months))
    .toISOString()
    .slice(0, 7);
}

function Choice(props: { label: string; param: string; value: string; options: string[] }) {
  const { label, param, value, options } = props;
  return (
    <Field label={label}>
      <select
        value={value}
        onChange={(event) => replace(withParams({ [param]: event.currentTarget.value }))}
      >
        {[...new Set([...options, value])].map((option) => (
          <option key={option} value={option}>
            {option || (param === 'by' ? 'All keys' : 'All')}
          </option>
        ))}
      </select>
    </Field>
  );
}

function Totals({ rows, by }: Schema['UsageReport']) {
  const matches = useFilter();
  const amount = (
    title: string,
    value: (row: Row) => number,
    format = count,
  ): Column<Row> | false =>
    rows.some(value) && { title, numeric: true, sort: value, cell: (row) => format(value(row)) };
  return (
    <Table
      label="Usage"
      rows={rows.filter((row) => matches(row.service, row.meter, ...Object.values(row.key)))}
      rowKey={(row) => JSON.stringify([row.service, row.meter, row.key, row.currency])}
      empty={
        rows.length ? (
          <Empty icon="usage" title="No usage matches" />
        ) : (
          <Empty icon="usage" title="No usage in this period">
            A <code>[[meter.SERVICE]]</code> table in the policy counts the requests to a service.
          </Empty>
        )
      }
      columns={[
        { title: 'Service', cell: (row) => <ServiceLink name={row.service} /> },
        { title: 'Meter', cell: (row) => row.meter },
        ...by.map((key): Column<Row> => {
          const value = (row: Row) => row.key[key] ?? '';
          return { title: words(key), sort: value, cell: (row) => value(row) || NONE };
        }),
        amount('Requests', (row) => row.requests),
        amount('Retries', (row) => row.retries),
        amount('Connections', (row) => row.connections),
        amount('Received', (row) => row.request_bytes, bytes),
        amount('Sent', (row) => row.response_bytes, bytes),
        rows.some((row) => row.cost) && {
          title: 'Cost',
          numeric: true,
          sort: (row) => Number(row.cost),
          cell: ({ cost, currency }) => (cost ? [cost, currency].join(' ') : NONE),
        },
      ]}
    />
  );
}

function Gaps({ gaps }: { gaps: Schema['UsageGap'][] }) {
  return (
    <Card title="Gaps" hint="Usage of these times may be missing. Times are local.">
      <Table
        label="Gaps"
        rows={gaps}
        rowKey={(gap) => JSON.stringify(gap)}
        empty={null}
        columns={[
          { title: 'Host', cell: (gap) => gap.node ?? 'Any that joined in this time' },
          { title: 'From', cell: (gap) => dateTime(gap.from) },
          { title: 'To', cell: (gap) => dateTime(gap.to) },
          { title: 'Cause', cell: (gap) => words(gap.cause) },
        ]}
      />
    </Card>
  );
}
