import { useState } from 'preact/hooks';
import { put } from '../api/client';
import { useDiagnosis } from '../api/health';
import { useCan } from '../api/session';
import type { Schema } from '../api/types';
import { Badge, Status } from '../components/Badge';
import { TextField } from '../components/controls';
import { ConfirmDialog } from '../components/Dialog';
import { Icon } from '../components/Icon';
import { Empty } from '../components/Notice';
import { Table } from '../components/Table';
import { toast } from '../components/Toast';
import { mesh } from '../lib/command';
import { NONE } from '../lib/format';
import { type Diagnosis, ENDPOINT_HEALTH, type Health } from '../lib/health';
import { URGENCY } from '../lib/traffic';
import { HostLink, ServiceLink } from './names';
import { LastInstanceWarning } from './LastInstanceWarning';

type Row = Schema['Instance'] & {
  /** The instance as callers see it, which includes the state of its host. */
  endpoint?: Pick<Schema['Endpoint'], 'state' | 'subsets'>;
};

const inMaintenance = (row: Row) => 'maintenance' in row.spec.checks;

function instanceHealth(row: Row, { incidents }: Diagnosis): Health {
  const { node, spec } = row;
  const isCause = ({ problem, instance }: Schema['Incident']) =>
    instance === spec.id && problem.service === spec.service && (problem.node ?? node) === node;
  const checked = checkedHealth(row);
  return checked.tone === 'good' && incidents.some(isCause)
    ? { tone: 'warn', label: 'Cause' }
    : checked;
}

function checkedHealth(row: Row): Health {
  const { endpoint, spec } = row;
  if (endpoint?.state !== 'gone' && inMaintenance(row))
    return { tone: 'warn', label: 'Maintenance' };
  if ('mesh-pool' in spec.meta && !spec.port && spec.health === 'passing')
    return { tone: 'neutral', label: 'Pool' };
  if (spec.checks.drained?.output === 'scaling down')
    return { tone: 'neutral', label: 'Scaling down' };
  return ENDPOINT_HEALTH[endpoint?.state ?? (spec.health === 'passing' ? 'healthy' : spec.health)];
}

/** The instances of one service or of one host, with their checks. */
export function InstanceTable({ rows, of }: { rows: Row[]; of: 'service' | 'host' }) {
  const [target, setTarget] = useState<Row>();
  const isAdmin = useCan('admin');
  const diagnosis = useDiagnosis();
  const health = (row: Row) => instanceHealth(row, diagnosis);
  return (
    <>
      <Table
        label="Instances"
        rows={rows.toSorted((a, b) => URGENCY[health(a).tone] - URGENCY[health(b).tone])}
        rowKey={(row) => `${row.node}/${row.spec.id}`}
        empty={
          <Empty icon="service" title="No instances are registered">
            Register one on its host with <code>mesh service add</code>.
          </Empty>
        }
        columns={[
          { title: 'Instance', cell: ({ spec }) => <span class="name">{spec.id}</span> },
          { title: 'Status', cell: (row) => <Status {...health(row)} /> },
          of === 'service'
            ? { title: 'Host', cell: (row) => <HostLink name={row.node} /> }
            : { title: 'Service', cell: ({ spec }) => <ServiceLink name={spec.service} /> },
          { title: 'Port', secondary: true, cell: ({ spec }) => spec.port || NONE },
          { title: 'Weight', secondary: true, cell: ({ spec }) => spec.weight },
          { title: 'Labels', secondary: true, cell: (row) => <Labels {...row} /> },
          { title: 'Checks', cell: ({ spec }) => <Checks checks={spec.checks} /> },
          isAdmin && {
            title: 'Actions',
            actions: true,
            cell: (row) => (
              <button type="button" class="button compact" onClick={() => setTarget(row)}>
                {inMaintenance(row) ? 'End maintenance' : 'Start maintenance'}
              </button>
            ),
          },
        ]}
      />
      {target && <MaintenanceDialog row={target} onClose={() => setTarget(undefined)} />}
    </>
  );
}

function Labels({ endpoint, spec }: Row) {
  const subsets = endpoint?.subsets.map((subset) => `subset ${subset}`) ?? [];
  const labels = [...subsets, ...Object.entries(spec.meta).map((entry) => entry.join('='))];
  if (!labels.length) return <>{NONE}</>;
  return (
    <div class="row">
      {labels.map((label) => (
        <Badge key={label}>{label}</Badge>
      ))}
    </div>
  );
}

function Checks({ checks }: Pick<Schema['InstanceSpec'], 'checks'>) {
  const entries = Object.entries(checks);
  if (!entries.length) return <span class="muted">No checks</span>;
  return (
    <ul class="checks">
      {entries.map(([name, { passing, output }]) => (
        <li key={name}>
          <span
            class={passing ? 'good' : 'bad'}
            role="img"
            aria-label={passing ? 'Passing' : 'Failing'}
          >
            <Icon name={passing ? 'good' : 'bad'} />
          </span>
          <div class="wrap">
            <code>{name}</code>
            <p class="muted small">{output}</p>
          </div>
        </li>
      ))}
    </ul>
  );
}

function MaintenanceDialog({ row, onClose }: { row: Row; onClose: () => void }) {
  const [reason, setReason] = useState('');
  const { node, spec } = row;
  const ending = inMaintenance(row);
  const verb = ending ? 'End maintenance' : 'Start maintenance';
  const change = async () => {
    const body = { instance: spec.id, reason: ending ? null : reason };
    await put('/v1/nodes/{node}/maintenance', { node }, body);
    toast(`${spec.id} is ${ending ? 'out of' : 'in'} maintenance`);
  };
  return (
    <ConfirmDialog
      title={`${verb} of ${spec.id}`}
      verb={verb}
      command={mesh('service maintenance', [spec.id, ending ? 'off' : 'on'], { reason })}
      onConfirm={change}
      onClose={onClose}
    >
      <p class="muted">
        {ending
          ? 'The instance receives requests again once its checks pass.'
          : 'The instance receives no new requests until you end the maintenance.'}{' '}
        The command below does the same on {node}.
      </p>
      {!ending && (
        <>
          <LastInstanceWarning instances={[row]} />
          <TextField label="Reason" value={reason} onChange={setReason} maxLength={200} required />
        </>
      )}
    </ConfirmDialog>
  );
}
