import { useState } from 'preact/hooks';
import { put } from '../../api/client';
import { useCan } from '../../api/session';
import type { Schema } from '../../api/types';
import { TextField } from '../../components/controls';
import { ConfirmDialog } from '../../components/Dialog';
import { toast } from '../../components/Toast';
import { mesh } from '../../lib/command';
import { LastInstanceWarning } from '../../widgets/LastInstanceWarning';

type Props = Schema['NodeAnswer'];

export function DrainButton(host: Props) {
  // What the open dialog does. It stays the same if someone else drains the host meanwhile.
  const [action, setAction] = useState<'Drain' | 'Undrain'>();
  const offered = host.node.drained == null ? 'Drain' : 'Undrain';
  if (!useCan('admin')) return null;
  return (
    <>
      <button type="button" class="button" onClick={() => setAction(offered)}>
        {offered}
      </button>
      {action && <DrainDialog {...host} verb={action} onClose={() => setAction(undefined)} />}
    </>
  );
}

function DrainDialog(props: Props & { verb: 'Drain' | 'Undrain'; onClose: () => void }) {
  const { node, instances, verb, onClose } = props;
  const [reason, setReason] = useState('');
  const drained = verb === 'Drain';
  const change = async () => {
    await put('/v1/nodes/{node}/drain', { node: node.name }, { drained, reason });
    toast(`${node.name} is ${drained ? 'drained' : 'back in service'}`);
  };
  return (
    <ConfirmDialog
      title={`${verb} ${node.name}`}
      verb={verb}
      command={mesh(drained ? 'node drain' : 'node undrain', [node.name], { reason })}
      onConfirm={change}
      onClose={onClose}
    >
      {drained ? (
        <>
          <p class="muted">
            Its instances receive no new requests until you undrain it. Requests in flight finish.
          </p>
          <LastInstanceWarning instances={instances} />
          <TextField label="Reason" value={reason} onChange={setReason} maxLength={200} />
        </>
      ) : (
        <p class="muted">Its healthy instances receive requests again.</p>
      )}
    </ConfirmDialog>
  );
}
