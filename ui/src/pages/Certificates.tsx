import { useApi } from '../api/query';
import type { Schema } from '../api/types';
import { Card, Facts } from '../components/Card';
import { Filter, useFilter } from '../components/controls';
import { LoadFailure, Loaded } from '../components/Loaded';
import { Empty, Notice, Prose } from '../components/Notice';
import { Page } from '../components/Page';
import { Table } from '../components/Table';
import { Ago } from '../components/Time';
import { now } from '../lib/clock';
import { duration, plural, words } from '../lib/format';
import { Expiry } from '../widgets/Expiry';
import { HostLink } from '../widgets/names';

export function Certificates() {
  const ca = useApi('/v1/ca', {}, 'always');
  const lifetime = ca.data && duration((ca.data.agent_leaf_seconds ?? ca.data.leaf_seconds) * 1000);
  return (
    <Page
      title="Certificates"
      description="The certificate authority, and the certificates that agents use for mTLS."
      command="mesh ca status"
    >
      {ca.data?.warnings.map((text) => (
        <Notice key={text} tone="warn">
          <Prose text={text} />
        </Notice>
      ))}
      {ca.data?.rotation && <Rotation {...ca.data.rotation} />}
      <Card
        title="Certificate authority"
        hint={ca.data && `${plural(ca.data.rotations, 'rotation')} so far`}
      >
        <Loaded query={ca}>{(data) => <AuthorityTable {...data} />}</Loaded>
      </Card>
      <Upstream />
      <Card
        title="Host and service certificates"
        hint={lifetime && `Valid for ${lifetime}, and renewed automatically`}
        actions={<Filter label="Filter certificates" />}
      >
        <LeafTable />
      </Card>
    </Page>
  );
}

function Rotation({
  number,
  scope,
  phase,
  by,
  since,
  until,
  waiting,
  waiting_count,
}: Schema['RotationInfo']) {
  return (
    <Card title={`Rotation ${number} is in progress`}>
      <Facts
        facts={{
          Replaces: words(scope),
          Phase: words(phase),
          'Phase began': <Ago at={since} />,
          'Started by': by,
          'Next step': until != null && <Ago at={until} />,
          'Waiting for': waiting_count > 0 && plural(waiting_count, 'host'),
        }}
      />
      <ul class="list">
        {waiting.map(({ node, why }) => (
          <li key={node}>
            <HostLink name={node} /> <span class="muted">{why}</span>
          </li>
        ))}
      </ul>
    </Card>
  );
}

function Upstream() {
  const query = useApi('/v1/ca/upstream', {}, 'always');
  const chain = query.data?.find(({ active }) => active);
  if (!chain) return <LoadFailure query={query} of="the upstream CA" />;
  return (
    <Card title="Upstream CA" hint="Exported certificates verify against its root">
      <Facts
        facts={{
          Issuer: chain.issuer,
          Renewal: chain.renewed ? 'By the command of [ca.upstream]' : 'By another import',
          Obtained: <Ago at={chain.obtained_at} />,
          Expires: <Expiry at={chain.expires_at} />,
        }}
      />
    </Card>
  );
}

function AuthorityTable({ anchor, intermediates, former }: Schema['CaStatus']) {
  const rows = [
    { ...anchor, role: 'Root' },
    ...intermediates.map((one) => ({ ...one, role: `Intermediate (${one.what})` })),
    ...former.map((one) => ({ ...one.anchor, role: 'Retired root' })),
  ];
  return (
    <Table
      label="Certificate authority"
      rows={rows}
      rowKey={(row) => row.fingerprint}
      empty={null}
      columns={[
        { title: 'Certificate', cell: (row) => <span class="name">{row.role}</span> },
        { title: 'Subject', secondary: true, cell: (row) => row.subject },
        {
          title: 'SHA-256 fingerprint',
          secondary: true,
          cell: (row) => <code class="fingerprint muted">{row.fingerprint}</code>,
        },
        {
          title: 'Lifetime used',
          secondary: true,
          cell: ({ not_before, not_after }) => (
            <meter
              aria-label="Lifetime used"
              value={now() - not_before}
              max={not_after - not_before}
            />
          ),
        },
        { title: 'Expires', cell: (row) => <Expiry at={row.not_after} /> },
      ]}
    />
  );
}

function LeafTable() {
  const matches = useFilter();
  const agents = useApi('/v1/agents', {}, 'traffic');
  const leaves = (agents.data ?? []).flatMap(({ node, report }) =>
    Object.entries(report.leaves).map(([id, expires]) => ({ node, id, expires })),
  );
  return (
    <Loaded query={agents}>
      {() => (
        <Table
          label="Host and service certificates"
          rows={leaves
            .filter(({ node, id }) => matches(node, id))
            .sort((a, b) => a.expires - b.expires)}
          rowKey={({ node, id }) => `${node} ${id}`}
          pageSize={25}
          empty={
            <Empty
              icon="certificate"
              title={leaves.length ? 'No certificate matches' : 'No agent has a certificate yet'}
            />
          }
          columns={[
            { title: 'Identity', cell: ({ id }) => <span class="name">{shortIdentity(id)}</span> },
            {
              title: 'Host',
              cell: ({ node }) => <HostLink name={node} />,
              sort: ({ node }) => node,
            },
            {
              title: 'SPIFFE ID',
              secondary: true,
              cell: ({ id }) => <code class="wrap muted">{id}</code>,
            },
            {
              title: 'Expires',
              cell: ({ expires }) => <Expiry at={expires} />,
              sort: ({ expires }) => expires,
            },
          ]}
        />
      )}
    </Loaded>
  );
}

function shortIdentity(spiffeId: string): string {
  const [kind, name = ''] = spiffeId.split('/').slice(-2);
  return kind === 'node' ? `node:${name}` : name;
}
