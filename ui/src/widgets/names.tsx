// Names of services and hosts, as links and as suggestions.

import { useApi } from '../api/query';
import { isService, links } from '../lib/links';

export function HostLink({ name }: { name: string }) {
  return (
    <a class="name" href={links.host(name)}>
      {name}
    </a>
  );
}

/** A caller or destination. Traffic data also has `node:NAME`, addresses, `unknown` and `other`. */
export function ServiceLink({ name }: { name: string }) {
  if (!isService(name)) return <span class="name">{name}</span>;
  return (
    <a class="name" href={links.service(name)}>
      {name}
    </a>
  );
}

/** Suggestions for inputs with `list="services"`. */
export function ServiceSuggestions() {
  const services = useApi('/v1/services', {}, 'never');
  return (
    <datalist id="services">
      {services.data?.map(({ service }) => (
        <option key={service} value={service} />
      ))}
    </datalist>
  );
}
