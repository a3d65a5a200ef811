import { Tabs } from '../../components/Page';
import { href } from '../../lib/router';

export function TopologyTabs({ current }: { current: 'Mesh traffic' | 'Observed' }) {
  const tabs = [
    { label: 'Mesh traffic', href: href(['topology']) },
    { label: 'Observed', href: href(['topology', 'observed']) },
  ];
  return (
    <Tabs
      label="Topology views"
      tabs={tabs.map((tab) => ({ ...tab, current: tab.label === current }))}
    />
  );
}
