import type { ComponentChildren } from 'preact';
import { Badge } from '../../components/Badge';
import { Table } from '../../components/Table';
import { NONE, latency, time } from '../../lib/format';
import { links } from '../../lib/links';
import type { Tone } from '../../lib/traffic';
import { RequestLine } from '../../widgets/flows';
import { CALLS_MAX, type Call } from './useTap';

function tone({ code, flags, grpc }: Call): Tone {
  if (code === '403' || code === '429' || flags === 'denied') return 'warn';
  if (flags || code.startsWith('5') || (grpc && grpc !== 'OK')) return 'bad';
  return code.startsWith('4') ? 'neutral' : 'good';
}

export function CallTable({ calls, empty }: { calls: Call[]; empty: ComponentChildren }) {
  return (
    <Table
      label="Tapped requests"
      rows={calls}
      rowKey={(call) => call.number}
      pageSize={CALLS_MAX}
      empty={empty}
      columns={[
        { title: 'Time', secondary: true, cell: ({ at }) => <span class="muted">{time(at)}</span> },
        {
          title: 'Status',
          cell: (call) => (
            <Badge tone={tone(call)}>{[call.code, call.grpc].filter(Boolean).join(' ')}</Badge>
          ),
        },
        { title: 'Duration', numeric: true, cell: (call) => latency(call.took_us) },
        {
          title: 'Call',
          cell: ({ src, dst }) => (
            <span class="nowrap">
              {src} → {dst}
            </span>
          ),
        },
        { title: 'Request', cell: (call) => <RequestLine {...call} /> },
        {
          title: 'Instance',
          cell: ({ upstream }) => <span class="nowrap">{upstream ?? NONE}</span>,
        },
        {
          title: 'Seen on',
          secondary: true,
          cell: ({ node, side }) => (
            <span class="muted nowrap">
              {node}, {side}
            </span>
          ),
        },
        {
          title: 'Rule or error',
          secondary: true,
          cell: ({ flags, why, rule }) => (
            <p class="small">{flags ? [flags, why].filter(Boolean).join(': ') : rule}</p>
          ),
        },
        {
          title: 'Explain',
          actions: true,
          cell: ({ src, dst, method, path }) => (
            <a href={links.why(src, dst, method, path)}>Why?</a>
          ),
        },
      ]}
    />
  );
}
