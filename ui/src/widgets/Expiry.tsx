import { Badge } from '../components/Badge';
import { Ago } from '../components/Time';
import { useNow } from '../lib/clock';

/** When a certificate expires. */
export function Expiry({ at }: { at: number }) {
  if (at > useNow()) return <Ago at={at} />;
  return (
    <Badge tone="bad">
      Expired <Ago at={at} />
    </Badge>
  );
}
