import { useApi } from '../../api/query';
import type { Schema } from '../../api/types';
import { Card } from '../../components/Card';
import { Loaded } from '../../components/Loaded';
import { Empty, Notice } from '../../components/Notice';
import { Table } from '../../components/Table';
import { Ago } from '../../components/Time';
import { atMostOneHour } from '../../components/TimeRange';
import { NONE, count, latency, percent } from '../../lib/format';
import {
  FlowOutcome,
  FlowRule,
  RequestLine,
  WhyLink,
  flowKey,
  summarizeFlows,
} from '../../widgets/flows';
import { HostLink, ServiceLink } from '../../widgets/names';
import { NoTraffic } from '../../widgets/NoTraffic';
import type { TabProps } from './tab';

export function Requests({ name, since: range }: TabProps) {
  const since = atMostOneHour(range);
  const flows = useApi('/v1/flows', { service: name, since }, 'traffic');
  const rules = useApi('/v1/services/{service}/rules', { service: name }, 'state');
  return (
    <>
      <Card title="Inbound requests" hint={`Last ${since}, by caller, path and outcome`}>
        <Loaded query={flows}>
          {(data) => (
            <Table
              label="Inbound requests"
              rows={summarizeFlows(data.flows.filter(({ flow }) => flow.dst === name))}
              rowKey={flowKey}
              pageSize={15}
              empty={<NoTraffic window={data.window} of="requests or new connections" />}
              columns={[
                { title: 'Outcome', cell: (flow) => <FlowOutcome flow={flow} /> },
                { title: 'From', cell: ({ flow }) => <ServiceLink name={flow.src} /> },
                {
                  title: 'Request',
                  cell: ({ flow }) => <RequestLine method={flow.method} path={flow.template} />,
                  sort: ({ flow }) => flow.template,
                },
                {
                  title: 'Count',
                  numeric: true,
                  cell: ({ sums }) => count(sums.calls),
                  sort: ({ sums }) => sums.calls,
                },
                {
                  title: 'Rule',
                  secondary: true,
                  cell: (flow) => <FlowRule flow={flow} rules={rules.data} />,
                },
                { title: 'Explain', actions: true, cell: (flow) => <WhyLink flow={flow} /> },
              ]}
            />
          )}
        </Loaded>
      </Card>
      <SlowRequests name={name} since={since} />
    </>
  );
}

const STAGES: [keyof Schema['Stages'], string][] = [
  ['place_us', 'Queue'],
  ['tries_us', 'Earlier attempts'],
  ['connect_us', 'Connecting'],
  ['agents_us', 'Agents, network or injected delay'],
  ['app_us', 'Application'],
  ['body_us', 'Response body'],
];

function slowestStage({ stages, took_us }: Schema['SlowCall']): string {
  const [key, label] = STAGES.reduce((a, b) => (stages[b[0]] > stages[a[0]] ? b : a));
  return `${label}, ${percent(Math.min(1, stages[key] / Math.max(1, took_us)))}`;
}

function SlowRequests({ name, since }: { name: string; since: string }) {
  // This asks every calling host, so it is not repeated while the page is open.
  const slow = useApi('/v1/slow', { service: name, since }, 'never');
  const age = slow.loadedAt !== undefined && (
    <>
      Collected <Ago at={slow.loadedAt} />
    </>
  );
  return (
    <Card title="Slowest requests" hint={age}>
      <Loaded query={slow}>
        {({ calls, missing }) => (
          <>
            {missing.length > 0 && <Notice>No response from {missing.join(', ')}.</Notice>}
            <Table
              label="Slowest requests"
              rows={calls}
              rowKey={(call) => `${call.trace} ${call.dst} ${call.at}`}
              pageSize={10}
              empty={<Empty icon="events" title="No slow requests were recorded" />}
              columns={[
                {
                  title: 'Duration',
                  cell: (call) => <strong class="nowrap">{latency(call.took_us)}</strong>,
                },
                { title: 'From', secondary: true, cell: (call) => <ServiceLink name={call.src} /> },
                {
                  title: 'Instance',
                  cell: (call) => <span class="nowrap">{call.instance ?? call.dst}</span>,
                },
                { title: 'Host', cell: ({ node }) => (node ? <HostLink name={node} /> : NONE) },
                {
                  title: 'Request',
                  cell: (call) => <RequestLine method={call.method} path={call.template} />,
                },
                { title: 'Status', secondary: true, cell: (call) => call.code },
                { title: 'Slowest stage', secondary: true, cell: slowestStage },
                {
                  title: 'Trace ID',
                  secondary: true,
                  cell: (call) => <code class="muted">{call.trace}</code>,
                },
              ]}
            />
          </>
        )}
      </Loaded>
    </Card>
  );
}
