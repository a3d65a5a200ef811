import { Tabs } from '../../components/Page';
import { href } from '../../lib/router';

export function PolicyTabs({ current }: { current: 'Files' | 'History' }) {
  const tabs = [
    { label: 'Files', href: href(['policy']) },
    { label: 'History', href: href(['policy', 'history']) },
  ];
  return (
    <Tabs label="Policy" tabs={tabs.map((tab) => ({ ...tab, current: tab.label === current }))} />
  );
}
