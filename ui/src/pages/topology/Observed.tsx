// The services and calls that hosts have observed, which adoption would put on the mesh.

import { useEffect, useState } from 'preact/hooks';
import { get } from '../../api/client';
import { toApiError } from '../../api/http';
import type { Query } from '../../api/query';
import type { Schema } from '../../api/types';
import { Loaded } from '../../components/Loaded';
import { Empty, Notice, Prose } from '../../components/Notice';
import { Page } from '../../components/Page';
import { now } from '../../lib/clock';
import { mesh } from '../../lib/command';
import { duration, plural } from '../../lib/format';
import { useParam, withParams } from '../../lib/router';
import { FocusForm } from './FocusForm';
import { contains } from './grouping';
import { ObservedGraph } from './ObservedGraph';
import { CoverageGaps, ObservedCalls, ProposedServices } from './ObservedTables';
import { TopologyTabs } from './TopologyTabs';

type Proposal = Schema['FleetProposal'];

/** Loads the proposal once for each `attempt`. `useApi` would retry, and each try asks every agent. */
function useProposal(attempt: number): Query<Proposal> & { isLoading: boolean } {
  const [state, setState] = useState<Query<Proposal> & { attempt?: number }>({});
  useEffect(() => {
    get('/v1/adoption/proposal', {}).then(
      (data) => setState({ attempt, data, loadedAt: now() }),
      (thrown: unknown) => {
        const error = toApiError(thrown);
        setState((old) => ({ ...(error.isTemporary && old), attempt, error }));
      },
    );
  }, [attempt]);
  return { ...state, isLoading: state.attempt !== attempt };
}

export function Observed() {
  const [attempt, setAttempt] = useState(0);
  const proposal = useProposal(attempt);
  return (
    <Page
      title="Topology"
      description="The connections that hosts have recorded, and the services that adoption proposes."
      command={mesh('service discover', ['--all'], { out: 'fleet' })}
      actions={
        <button
          type="button"
          class="button"
          disabled={proposal.isLoading}
          onClick={() => setAttempt(attempt + 1)}
        >
          Refresh
        </button>
      }
      tabs={<TopologyTabs current="Observed" />}
    >
      {proposal.error?.isTemporary && !proposal.data ? (
        <Notice tone="bad">
          Could not load the observations: <Prose text={proposal.error.message} />
        </Notice>
      ) : (
        <Loaded query={proposal}>
          {(data) => (
            <>
              {Object.keys(data.services ?? {}).length ? (
                <ObservedMap {...data} />
              ) : (
                <NothingObserved {...data} />
              )}
              <CoverageGaps gaps={data.gaps ?? []} />
            </>
          )}
        </Loaded>
      )}
    </Page>
  );
}

function coverage({ hosts = 0, observed_ms = 0 }: Proposal): string {
  return `${plural(hosts, 'host')}, observed for at least ${duration(observed_ms)}`;
}

function NothingObserved(proposal: Proposal) {
  return (
    <div class="card">
      {proposal.hosts ? (
        <Empty icon="topology" title="No calls to adopt yet">
          {coverage(proposal)}. A call appears once the hosts at both ends have recorded it.
        </Empty>
      ) : (
        <Empty icon="host" title="No host is observing">
          Join each host with <code>mesh join --adopt</code>, or create <code>/etc/mesh/adopt</code>{' '}
          as root on a host that has joined. Observing changes no traffic.
        </Empty>
      )}
    </div>
  );
}

function ObservedMap(proposal: Proposal) {
  const { services = {}, rules = [] } = proposal;
  const focus = useParam('focus');
  const selection = { node: useParam('node'), from: useParam('from'), to: useParam('to') };
  const matches = (id: string, ...names: string[]) =>
    !id || names.some((name) => contains(id, name));
  const focused = rules.filter(({ from, to }) => matches(focus, from, to));
  const selected = focused.filter(
    ({ from, to }) =>
      matches(selection.node, from, to) &&
      matches(selection.from, from) &&
      matches(selection.to, to),
  );
  const ends = new Set(selected.flatMap(({ from, to }) => [from, to]));
  const subject = selection.node || selection.to || focus;
  const listed = Object.entries(services).filter(
    ([name]) => ends.has(name) || matches(subject, name),
  );
  return (
    <>
      <div class="card observed">
        <div class="card-header">
          <FocusForm key={focus} focus={focus} />
          <datalist id="services">
            {Object.keys(services).map((name) => (
              <option key={name} value={name} />
            ))}
          </datalist>
          {(selection.node || selection.to) && (
            <a href={withParams({ node: null, from: null, to: null })}>Clear selection</a>
          )}
          <span class="muted small push">{coverage(proposal)}</span>
        </div>
        <ObservedGraph key={focus} rules={focused} {...{ services, focus, selection }} />
      </div>
      <ObservedCalls rules={selected} />
      <ProposedServices services={listed} />
    </>
  );
}
