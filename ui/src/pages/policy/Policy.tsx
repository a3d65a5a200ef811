import { NotFound } from '../../components/NotFound';
import { useRoute } from '../../lib/router';
import { Edit } from './Edit';
import { Files } from './Files';
import { History } from './History';
import './policy.css';
import { Version } from './Version';

export function Policy() {
  const [, view, version] = useRoute().path;
  if (view === undefined) return <Files />;
  if (view === 'edit') return <Edit />;
  if (view === 'history' && version === undefined) return <History />;
  if (view === 'history' && /^\d+$/.test(version ?? ''))
    return <Version version={Number(version)} />;
  return <NotFound />;
}
