import type { Query } from '../../api/query';
import type { Schema } from '../../api/types';
import type { Range } from '../../components/TimeRange';
import type { Topology } from '../../lib/topology';

/** What every tab of the service page gets. */
export interface TabProps {
  name: string;
  service: Schema['ServiceAnswer'];
  since: Range;
  topology: Query<Topology>;
}
