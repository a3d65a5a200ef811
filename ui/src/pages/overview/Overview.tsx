import { live } from '../../api/live';
import { type Query, useApi } from '../../api/query';
import { useTopology } from '../../api/topology';
import type { Schema } from '../../api/types';
import { Card } from '../../components/Card';
import { Loaded, Skeleton } from '../../components/Loaded';
import { Page } from '../../components/Page';
import { TimeRange, useRange } from '../../components/TimeRange';
import { plural } from '../../lib/format';
import { href } from '../../lib/router';
import { useStore } from '../../lib/store';
import { EventList } from '../../widgets/EventList';
import { NoServices, ServiceTable } from '../../widgets/ServiceTable';
import { TrafficCharts } from '../../widgets/TrafficCharts';
import { ProblemList } from './ProblemList';

export function Overview() {
  const since = useRange();
  const status = useApi('/v1/status', {}, 'always');
  const services = useApi('/v1/services', {}, 'state');
  const series = useApi('/v1/series', { since }, 'always');
  const topology = useTopology({ since });
  const events = useStore(live.events);
  return (
    <Page
      title="Overview"
      description={summary(status)}
      command="mesh status"
      actions={<TimeRange value={since} />}
    >
      <ProblemList status={status} />
      <TrafficCharts query={series} />
      <div class="with-aside">
        <Card title="Services" actions={<a href={href(['services'])}>All services</a>}>
          <Loaded query={services}>
            {(data) => (
              <ServiceTable
                services={data}
                topology={topology}
                pageSize={12}
                empty={<NoServices />}
              />
            )}
          </Loaded>
        </Card>
        <Card title="Recent events" actions={<a href={href(['events'])}>All events</a>}>
          {events ? <EventList events={events.slice(-7)} /> : <Skeleton />}
        </Card>
      </div>
    </Page>
  );
}

function summary({ data }: Query<Schema['ServerStatus']>): string {
  if (!data) return '\u00a0';
  const { services, instances, nodes, policy_version, access } = data;
  return [
    plural(services, 'service'),
    `${plural(instances, 'instance')} on ${plural(nodes, 'host')}`,
    `policy v${policy_version}${access === 'audit' ? ' in audit mode' : ''}`,
  ].join(' · ');
}
