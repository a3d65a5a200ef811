import { Card } from '../../components/Card';
import { InstanceTable } from '../../widgets/InstanceTable';
import type { TabProps } from './tab';

export function Instances({ service }: TabProps) {
  const rows = service.instances.map((instance) => ({
    ...instance,
    endpoint: service.endpoints.find(
      (endpoint) => endpoint.node === instance.node && endpoint.instance === instance.spec.id,
    ),
  }));
  return (
    <Card title="Instances" hint={<code class="wrap">{service.id}</code>}>
      <InstanceTable rows={rows} of="service" />
    </Card>
  );
}
