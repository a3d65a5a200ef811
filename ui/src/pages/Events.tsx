import { useApi } from '../api/query';
import type { Schema } from '../api/types';
import { Filter, useFilter } from '../components/controls';
import { Loaded } from '../components/Loaded';
import { Empty } from '../components/Notice';
import { Page } from '../components/Page';
import { Table } from '../components/Table';
import { dateTime, words } from '../lib/format';
import { EventType, Subject, abbreviateHashes } from '../widgets/EventList';

export function Events() {
  const matches = useFilter();
  const events = useApi('/v1/events', {}, 'always');
  const isShown = ({ what, subject, by, text }: Schema['Event']) =>
    matches(what, words(what), subject, by, text);
  return (
    <Page
      title="Events"
      description="What changed in the mesh, newest first."
      command="mesh events --follow"
    >
      <div class="card">
        <div class="card-header">
          <Filter label="Filter events" />
        </div>
        <Loaded query={events}>
          {(data) => (
            <Table
              label="Events"
              rows={data.events
                .map((event, index) => ({ ...event, index }))
                .filter(isShown)
                .reverse()}
              rowKey={(event) => event.index}
              empty={
                <Empty icon="events" title="No matching events">
                  This page searches the last 1,000 events that {data.server} knows of.
                </Empty>
              }
              columns={[
                { title: 'Time', cell: ({ at }) => <span class="muted time">{dateTime(at)}</span> },
                { title: 'Event', cell: (event) => <EventType event={event} /> },
                { title: 'Subject', cell: ({ subject }) => <Subject text={subject} /> },
                {
                  title: 'Details',
                  secondary: true,
                  cell: ({ text }) => <p title={text}>{abbreviateHashes(text)}</p>,
                },
                {
                  title: 'By',
                  secondary: true,
                  cell: ({ by }) => <span class="muted nowrap">{by}</span>,
                },
              ]}
            />
          )}
        </Loaded>
      </div>
    </Page>
  );
}
