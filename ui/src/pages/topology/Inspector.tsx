// The details of the selected service or connection.

import { useEffect, useRef } from 'preact/hooks';
import { useServiceHealth } from '../../api/health';
import { useImports } from '../../api/peers';
import { useApi } from '../../api/query';
import type { Schema } from '../../api/types';
import { Status } from '../../components/Badge';
import { Card, Facts } from '../../components/Card';
import { IconButton } from '../../components/Icon';
import { Loaded } from '../../components/Loaded';
import { type Range, atMostOneHour } from '../../components/TimeRange';
import { count, latency, rate } from '../../lib/format';
import { isService, links, splitPeer } from '../../lib/links';
import { href, navigate, withParams } from '../../lib/router';
import type { Edge, Topology } from '../../lib/topology';
import {
  NO_TRAFFIC,
  URGENCY,
  coveredMs,
  failedShare,
  perSecond,
  rejectedShare,
  sumStats,
  trafficTone,
} from '../../lib/traffic';
import { MtlsShare } from '../../widgets/EdgeTable';
import {
  FlowOutcome,
  FlowRule,
  RequestLine,
  WhyLink,
  flowKey,
  summarizeFlows,
} from '../../widgets/flows';
import { NoTraffic } from '../../widgets/NoTraffic';
import { Share, activity, period } from '../../widgets/trafficColumns';
import type { Selection } from './GraphCanvas';
import { contains } from './grouping';

const ITEMS_MAX = 12;

interface Props {
  selection: Selection;
  topology: Topology;
  services?: Schema['ServiceSummary'][];
  since: Range;
}

export function Inspector({ selection: { node, from, to }, topology, services, since }: Props) {
  const title = node || `${from} → ${to}`;
  const healthOf = useServiceHealth(topology);
  const imported = useImports().get(node);
  const peer = imported?.peer ?? splitPeer(node)?.peer;
  const ref = useRef<HTMLDivElement>(null);
  useEffect(() => ref.current?.focus(), [title]);

  const { window } = topology;
  const edges = topology.edges.filter(({ src, dst }) =>
    node ? src === node || dst === node : contains(from, src) && contains(to, dst),
  );
  const counted = node ? edges.filter(({ dst }) => dst === node) : edges;
  const stats = node
    ? (topology.services.find(({ name }) => name === node)?.stats ?? NO_TRAFFIC)
    : sumStats(edges.map((edge) => edge.stats));
  const summary = services?.find(({ service }) => service === node);
  const service = node || to;
  const close = () => navigate(withParams({ node: null, from: null, to: null }));
  return (
    <div
      ref={ref}
      tabIndex={-1}
      class="inspector"
      onKeyDown={({ key }) => key === 'Escape' && close()}
    >
      <Card
        title={title}
        hint={summary && <Status {...healthOf(node, summary)} />}
        actions={<IconButton icon="close" label="Close details" onClick={close} />}
      >
        <Facts
          facts={{
            'Measured over': period(coveredMs(window)),
            Rate: rate(perSecond(stats.calls, window)),
            Errors: <Share value={failedShare(stats)} tone="bad" />,
            Rejected: <Share value={rejectedShare(stats)} tone="warn" />,
            p50: latency(stats.p50_us),
            p99: latency(stats.p99_us),
            mTLS: <MtlsShare edges={counted} />,
            'Open connections': stats.open ? count(stats.open) : undefined,
            Peer: peer && <a href={href(['peers'])}>{peer}</a>,
          }}
        />
        {!node && isService(to) && edges.every(({ src }) => src === from) ? (
          <Flows from={from} to={to} since={since} />
        ) : (
          <Connections edges={edges} window={window} />
        )}
        {isService(service) && (
          <div class="card-footer">
            <a class="button compact" href={links.service(service)}>
              Open service
            </a>
            <a
              class="button compact"
              href={isService(from) ? links.tap(from, { to }) : links.tap(service)}
            >
              Tap
            </a>
            {node && (
              <a class="button compact" href={withParams({ focus: node })}>
                Focus
              </a>
            )}
          </div>
        )}
      </Card>
    </div>
  );
}

function Flows({ from, to, since }: { from: string; to: string; since: Range }) {
  const query = useApi('/v1/flows', { service: to, since: atMostOneHour(since) }, 'traffic');
  const rules = useApi('/v1/services/{service}/rules', { service: to }, 'policy');
  return (
    <Loaded query={query}>
      {(data) => {
        const flows = summarizeFlows(
          data.flows.filter(({ flow }) => flow.src === from && flow.dst === to),
        );
        if (!flows.length)
          return <NoTraffic window={data.window} of="requests or new connections" />;
        return (
          <ul class="list" aria-label="Requests">
            {flows.slice(0, ITEMS_MAX).map((one) => (
              <li key={flowKey(one)} class="stack tight">
                <div class="row">
                  <FlowOutcome flow={one} />
                  <span class="muted">{count(one.sums.calls)}×</span>
                  <span class="push">
                    <WhyLink flow={one} />
                  </span>
                </div>
                <RequestLine method={one.flow.method} path={one.flow.template} />
                <FlowRule flow={one} rules={rules.data} />
              </li>
            ))}
            {flows.length > ITEMS_MAX && (
              <li>
                <a href={links.service(to, 'requests')}>All requests</a>
              </li>
            )}
          </ul>
        );
      }}
    </Loaded>
  );
}

function Connections({ edges, window }: { edges: Edge[]; window: Schema['Window'] }) {
  const urgency = (edge: Edge) => URGENCY[trafficTone(edge.stats)];
  const sorted = edges.toSorted((a, b) => urgency(a) - urgency(b) || b.stats.calls - a.stats.calls);
  return (
    <ul class="list" aria-label="Connections">
      {sorted.slice(0, ITEMS_MAX).map(({ src, dst, stats }) => (
        <li key={`${src} ${dst}`} class="row">
          <a href={withParams({ from: src, to: dst, node: null })}>
            <Status tone={trafficTone(stats)} label={`${src} → ${dst}`} />
          </a>
          <span class="push muted">{activity(stats, window)}</span>
        </li>
      ))}
      {edges.length > ITEMS_MAX && (
        <li class="muted">and {count(edges.length - ITEMS_MAX)} more</li>
      )}
    </ul>
  );
}
