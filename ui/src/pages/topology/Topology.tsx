import { useMemo } from 'preact/hooks';
import { useServiceHealth } from '../../api/health';
import { useImports } from '../../api/peers';
import { useApi } from '../../api/query';
import { useTopology } from '../../api/topology';
import type { Schema } from '../../api/types';
import { Status } from '../../components/Badge';
import { Segments, useChoice } from '../../components/controls';
import { Loaded } from '../../components/Loaded';
import { Empty } from '../../components/Notice';
import { Page } from '../../components/Page';
import { TimeRange, useRange } from '../../components/TimeRange';
import { mesh } from '../../lib/command';
import { plural } from '../../lib/format';
import { isService } from '../../lib/links';
import { useParam, useRoute } from '../../lib/router';
import type { Topology as TopologyData } from '../../lib/topology';
import { coveredMs } from '../../lib/traffic';
import { EdgeTable } from '../../widgets/EdgeTable';
import { ExchangeTables } from '../../widgets/ExchangeTables';
import { ServiceSuggestions } from '../../widgets/names';
import { MissingTurns } from '../../widgets/NoTraffic';
import { NoServices } from '../../widgets/ServiceTable';
import { period } from '../../widgets/trafficColumns';
import { FocusForm } from './FocusForm';
import type { Selection } from './GraphCanvas';
import { GraphView, METRICS } from './GraphView';
import { Inspector } from './Inspector';
import { buildGraph, edgesInFocus } from './model';
import { Observed } from './Observed';
import { TopologyTabs } from './TopologyTabs';
import './topology.css';

const VIEWS = { graph: 'Graph', table: 'Table' };

export function Topology() {
  return useRoute().path[1] === 'observed' ? <Observed /> : <MeshTraffic />;
}

function MeshTraffic() {
  const since = useRange('2m');
  const focus = useParam('focus');
  const view = useChoice('view', VIEWS, 'graph');
  const metric = useChoice('label', METRICS, 'rate');
  const selection = { node: useParam('node'), from: useParam('from'), to: useParam('to') };
  const services = useApi('/v1/services', {}, 'state');
  const topology = useTopology({ since });
  const isInspecting = topology.data && (selection.node || (selection.from && selection.to));
  return (
    <Page
      title="Topology"
      description="Who calls whom. Select a connection to see its requests and the rules behind them."
      command={mesh('traffic edges', [isService(focus) && focus], { since })}
      actions={<TimeRange value={since} />}
      tabs={<TopologyTabs current="Mesh traffic" />}
    >
      <div class={isInspecting ? 'with-aside inspecting' : undefined}>
        <div class="card">
          <div class="card-header">
            <FocusForm key={focus} focus={focus} />
            <ServiceSuggestions />
            <div class="row push">
              {view === 'graph' && (
                <Segments label="Labels" param="label" options={METRICS} value={metric} />
              )}
              <Segments label="View" param="view" options={VIEWS} value={view} />
            </div>
          </div>
          <Loaded query={topology}>
            {(data) =>
              view === 'table' ? (
                <EdgeTable
                  label="Connections"
                  edges={edgesInFocus(data.edges, focus)}
                  topology={data}
                />
              ) : (
                <Loaded query={services}>
                  {(services) => (
                    <Drawing topology={data} {...{ services, focus, metric, selection }} />
                  )}
                </Loaded>
              )
            }
          </Loaded>
        </div>
        {isInspecting && topology.data && (
          <Inspector
            selection={selection}
            topology={topology.data}
            services={services.data}
            since={since}
          />
        )}
      </div>
      {view === 'table' && (
        <ExchangeTables service={isService(focus) ? focus : undefined} since={since} />
      )}
    </Page>
  );
}

interface DrawingProps {
  services: Schema['ServiceSummary'][];
  topology: TopologyData;
  focus: string;
  metric: keyof typeof METRICS;
  selection: Selection;
}

function Drawing({ services, topology, focus, ...view }: DrawingProps) {
  const healthOf = useServiceHealth(topology);
  const imports = useImports();
  const graph = useMemo(
    () => buildGraph(services, topology, focus, healthOf, imports),
    [services, topology, focus, healthOf, imports],
  );
  if (!graph.nodes.length) {
    return focus ? <Empty icon="search" title="No service has that name" /> : <NoServices />;
  }
  return (
    <>
      <MissingTurns topology={topology} />
      <GraphView key={focus} graph={graph} topology={topology} {...view} />
      <div class="card-footer">
        <Status tone="bad" label="At least 1% errors" />
        <Status tone="warn" label="Denied, rate limited or plaintext" />
        <span class="push">
          {graph.nodes.some((node) => node.members.length > 1) && 'Select a group to open it. '}
          {graph.omitted > 0 && `${plural(graph.omitted, 'more connection')} in the table. `}
          Inbound rates and p99 latencies cover the last {period(coveredMs(topology.window))}.
        </span>
      </div>
    </>
  );
}
