// Flows: requests grouped by caller, path, outcome and the rule that decided.

import type { Schema } from '../api/types';
import { Badge } from '../components/Badge';
import { links } from '../lib/links';
import { type Tone, URGENCY } from '../lib/traffic';
import { Rule } from './Source';

export type Flow = Schema['FlowSums'];

function outcome({ flow, sums }: Flow): { tone: Tone; label: string } {
  if (flow.flags === 'unauthenticated') return { tone: 'warn', label: 'Unauthenticated' };
  if (flow.verdict === 'denied') return { tone: 'warn', label: 'Denied' };
  if (flow.verdict === 'limited') return { tone: 'warn', label: 'Rate limited' };
  if (flow.flags) return { tone: 'bad', label: flow.flags };
  if (flow.class === '5xx') return { tone: 'bad', label: '5xx' };
  if (sums.failed) return { tone: 'bad', label: `${flow.class}, ${sums.failed} failed` };
  if (flow.wire === 'plain') return { tone: 'warn', label: 'Plaintext' };
  if (flow.class === 'tcp') return { tone: 'good', label: 'Connected' };
  return { tone: flow.class === '4xx' ? 'neutral' : 'good', label: flow.class };
}

/** Merges flows that differ only in whether they crossed the network, and puts failures first. */
export function summarizeFlows(flows: Flow[]): Flow[] {
  const merged = new Map<string, Flow>();
  for (const one of flows.filter(({ sums }) => sums.calls)) {
    const { calls = 0, failed = 0 } = merged.get(flowKey(one))?.sums ?? {};
    const sums = { ...one.sums, calls: one.sums.calls + calls, failed: one.sums.failed + failed };
    merged.set(flowKey(one), { ...one, sums });
  }
  const urgency = (flow: Flow) => URGENCY[outcome(flow).tone];
  return [...merged.values()].sort(
    (a, b) => urgency(a) - urgency(b) || b.sums.calls - a.sums.calls,
  );
}

export function flowKey({ flow }: Flow): string {
  return JSON.stringify({ ...flow, wire: flow.wire === 'plain' });
}

export function FlowOutcome({ flow }: { flow: Flow }) {
  const { tone, label } = outcome(flow);
  return <Badge tone={tone}>{label}</Badge>;
}

export function RequestLine({ method, path }: { method?: string | null; path?: string | null }) {
  if (!method) return <span class="muted">TCP connection</span>;
  return (
    <code class="request">
      <span class="muted">{method}</span> {path}
    </code>
  );
}

export function FlowRule({ flow, rules }: { flow: Flow; rules?: Schema['ServiceRules'] }) {
  const { rule } = flow.flow;
  if (flow.flow.flags === 'authz_denied') return <p>The authorization service rejected it</p>;
  if (rule === 'default') return <p>No rule allows it</p>;
  if (rule === 'audit') return <p>No rule allows it, but the service is in audit mode</p>;
  return rule ? <Rule id={rule} rules={rules} /> : null;
}

export function WhyLink({ flow: { flow } }: { flow: Flow }) {
  return <a href={links.why(flow.src, flow.dst, flow.method, flow.template)}>Why?</a>;
}
