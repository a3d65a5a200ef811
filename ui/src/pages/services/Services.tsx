import { useApi } from '../../api/query';
import { useTopology } from '../../api/topology';
import { Filter, useFilter } from '../../components/controls';
import { Loaded } from '../../components/Loaded';
import { Empty } from '../../components/Notice';
import { Page } from '../../components/Page';
import { TimeRange, useRange } from '../../components/TimeRange';
import { useRoute } from '../../lib/router';
import { NoServices, ServiceTable } from '../../widgets/ServiceTable';
import { Service } from './Service';

export function Services() {
  const [, name, tab = ''] = useRoute().path;
  return name ? <Service name={name} tab={tab} /> : <ServiceList />;
}

function ServiceList() {
  const since = useRange();
  const matches = useFilter();
  const services = useApi('/v1/services', {}, 'state');
  const topology = useTopology({ since });
  return (
    <Page
      title="Services"
      description="The health and inbound traffic of every service."
      command="mesh services"
      actions={<TimeRange value={since} />}
    >
      <div class="card">
        <div class="card-header">
          <Filter label="Filter services" />
        </div>
        <Loaded query={services}>
          {(data) => (
            <ServiceTable
              detailed
              services={data.filter(({ service }) => matches(service))}
              topology={topology}
              empty={
                data.length ? <Empty icon="search" title="No service matches" /> : <NoServices />
              }
            />
          )}
        </Loaded>
      </div>
    </Page>
  );
}
