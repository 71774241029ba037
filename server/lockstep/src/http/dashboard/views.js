// The pages, as functions from the node's JSON to elements.

import { count, duration, h, plural, sum } from './dom.js';

const RANKING_ROWS = 8;
const NAMESPACE_ROWS = 10;
const WORKER_ROWS = 50;
/** The most rows that a cell reports in a ranking, and the most namespaces. A full list may have been cut. */
const CELL_RANKING_ROWS_MAX = 16;
const CELL_NAMESPACES_MAX = 128;
/** Many incidents of one kind must not push the others off the screen. */
const INCIDENTS_PER_KIND = 3;
/** Replication lag, in entries, that `lockstep health` still accepts. */
const LAG_MAX = 4096;

export const link = (parameters) => `#${new URLSearchParams(parameters)}`;
/** Marks the spaces at the end of a name, which would be invisible. */
const spelled = (name) => name.split(/(\s+)$/).map((part, index) => (index === 1 ? h('span.space', part) : part));
const segments = (name) => name.split(/(?<=\/)/).map((segment) => [spelled(segment), h('wbr')]);
const lockLink = (name) => h('a.name', { href: link({ lock: name }), title: name }, h('bdi', segments(name)));
const pathLink = (path, text = path) => h('a.name', { href: link({ path }) }, h('bdi', segments(text)));
const rate = (value) => value.toLocaleString('en-US', { maximumFractionDigits: value < 10 ? 1 : 0 });
const badge = (tone, text) => h(`span.badge.${tone}`, text);
const capitalize = (text) => text[0].toUpperCase() + text.slice(1);
const localTime = (time) => (time ? new Date(time).toLocaleString([], { dateStyle: 'medium', timeStyle: 'medium' }) : '–');
const age = (overview, since) => duration(overview.now_ms - Date.parse(since));
const available = (overview) => overview.cells.filter((cell) => !cell.error);
const gather = (overview, field) =>
  available(overview).flatMap((cell) => cell[field].map((row) => ({ ...row, cell: cell.cell })));
const byWait = (a, b) => Date.parse(a.waiter.since) - Date.parse(b.waiter.since);

/** A column is `[heading, row => content, classes]`. Phones hide the class `wide`, and give `text` a line of its own. */
function table(rows, columns, empty) {
  if (rows.length === 0) return h('p.empty', empty);
  const headings = columns.map(([heading, , classes = '']) => h(`th${classes}`, { scope: 'col' }, heading));
  const cells = (row) => columns.map(([heading, content, classes = '']) =>
    h(`td${classes}`, typeof heading === 'string' && { 'data-heading': heading }, content(row)));
  return h('div.scroll', h('table', h('thead', h('tr', headings)), h('tbody', rows.map((row) => h('tr', cells(row))))));
}

function card(id, title, note, ...content) {
  return h('section.card', { id }, h('div.heading', h('h2', title), note && h('span.note', note)), content);
}

const notes = (...parts) => parts.filter(Boolean).join('; ');

/** Says how many rows a list shows, unless it shows all. If the node `mayHaveMore`, then `known` is only a minimum. */
function portion(shown, known, mayHaveMore, noun) {
  return (shown < known || mayHaveMore) && `${count(shown)} of ${count(known)}${mayHaveMore ? ' or more' : ''} ${noun}`;
}

const isScanPartial = (overview) => overview.cells.some((cell) => cell.partial);
const isRankingCut = (overview, field) =>
  isScanPartial(overview) || available(overview).some((cell) => cell[field].length >= CELL_RANKING_ROWS_MAX);
/** The rows of each cell that may have more namespaces than it reports. */
const cutNamespaces = ({ activity }) =>
  groupBy(activity.namespaces, 'cell').map(([, rows]) => rows).filter((rows) => rows.length >= CELL_NAMESPACES_MAX);

function banner(tone, title, summary, details = []) {
  return h(`section.banner.${tone}`, { id: 'health' },
    h('p', { role: 'status' }, h('strong', title), ' ', h('span', summary)),
    details.length > 0 && h('ul', details.map((detail) => h('li', detail))));
}

const see = (section) => [' ', h('span.note', `See ${section}`)];

/** Whether a node has sent this overview, or a cell's part of it. It is then running, even if a leader cannot reach it. */
const hasAnswered = (overview, node) => node === overview.node || overview.cells.some((cell) => cell.leader === node);

/** Shows the latest health check, unless the leaders' more recent replies are worse. */
function health(overview) {
  const { health, cells } = overview;
  const failed = cells.filter((cell) => cell.error);
  if (failed.length > 0 && health?.state !== 'unavailable') {
    return banner('bad', 'Unavailable', `no reply from the leader of ${failed.length} of ${plural(cells.length, 'cell')}`,
      [['Run lockstep health to find the cause.', see('"Locks are not granted" in docs/ops/runbook.md')]]);
  }
  const down = new Set(cells.flatMap((cell) => cell.members ?? []).filter((it) => !it.reachable).map((it) => it.node));
  if (down.size > 0 && (!health || health.state === 'healthy')) {
    const advice = (node) => (hasAnswered(overview, node)
      ? `Node ${node} is running. Check its load and peer connectivity, and stop no other node.`
      : `Start node ${node} or repair its network, and stop no other node.`);
    return banner('warn', 'Degraded', `a leader cannot reach node ${[...down].join(', ')}`,
      [...down].map((node) => [advice(node), see('"A node is unreachable or rejected" in docs/ops/runbook.md')]));
  }
  if (!health) return banner('neutral', 'Checking', 'querying all members');
  const tone = { healthy: 'good', degraded: 'warn', unknown: 'warn', unavailable: 'bad' }[health.state];
  const scope = (ids) => (ids.length === cells.length ? 'All cells' : `Cell${ids.length > 1 ? 's' : ''} ${ids.join(', ')}`);
  const details = health.findings.map((it) => [it.cells.length > 0 && `${scope(it.cells)}: `, `${it.message}.`, see(it.see)]);
  return banner(tone, capitalize(health.state), health.summary.replace(/^\w+: /, ''), details);
}

/** On a lock's or namespace's page, "Healthy" would seem to describe that lock or namespace. */
function problems(overview) {
  const element = health(overview);
  return element.matches('.warn, .bad') && element;
}

/** The namespaces with their own post-restore grace period, or only that of `path`. */
function gracePeriods({ cells }, path) {
  const rows = cells.flatMap((cell) => Object.entries(cell.grace_left_ms_by_namespace ?? {}))
    .filter(([namespace]) => !path || path.split('/')[2] === namespace)
    .sort(([, a], [, b]) => b - a)
    .map(([namespace, ms]) => `${namespace}: ${ms > 0 ? `${duration(ms)} left` : 'ended'}`);
  const shown = rows.length > 10 ? [...rows.slice(0, 10), `and ${rows.length - 10} more`] : rows;
  return rows.length > 0 && banner('warn', 'Post-restore grace period', 'these namespaces have their own', shown);
}

function groupBy(rows, field) {
  const groups = new Map(rows.map((row) => [row[field], []]));
  for (const row of rows) groups.get(row[field]).push(row);
  return [...groups];
}

/** What `lockstep top` reports about the clients. */
function incidents({ activity }) {
  if (activity.incidents.length === 0) return false;
  const hasWarning = activity.incidents.some((incident) => incident.warning);
  const kinds = groupBy(activity.incidents, 'kind');
  const atLeast = activity.workers_partial || cutNamespaces({ activity }).length > 0 ? 'at least ' : '';
  const item = ({ path, subject, message }) => h('li', path ? pathLink(path) : h('bdi', capitalize(subject)), ': ', h('bdi', message));
  return h(`section.banner.${hasWarning ? 'warn' : 'accent'}`, { id: 'incidents' },
    h('p', h('strong', hasWarning ? 'Clients need attention' : 'Uneven load')),
    h('ul', kinds.map(([kind, rows]) => [
      rows.slice(0, INCIDENTS_PER_KIND).map(item),
      rows.length > INCIDENTS_PER_KIND && h('li.note', `${kind}: ${atLeast}${rows.length - INCIDENTS_PER_KIND} more; run lockstep top`),
    ])));
}

/** A holder or waiter, marked if its keep-alives are late. */
function client(overview, { client_id: name, principal, session, lease }) {
  const late = !lease && gather(overview, 'late').find((row) => row.session === session);
  return [
    h('bdi', name ?? 'unknown'), ' ', h('span.id', `${lease ? 'lease' : 'session'} ${session}`),
    principal && [' ', h('bdi.id', `as ${principal}`)],
    late && [' ', badge('warn', `silent ${duration(late.silence_ms)}`)],
  ];
}

function blocker(overview, row) {
  if (!row.holder) return badge('neutral', row.delays_total > 0 ? 'lock-delay or min-hold' : 'grants paused');
  return [client(overview, row.holder), row.holders_total > 1 && h('span.id', ` +${count(row.holders_total - 1)} more`)];
}

function tiles(overview, path) {
  const cells = available(overview);
  const { namespaces } = overview.activity;
  const total = (rows, field) => count(sum(rows, (row) => row[field]));
  // Only a viewer who may read everything gets a row without a name, which sums the remaining namespaces.
  const isCut = cutNamespaces(overview).some((rows) => rows.every((row) => row.name));
  const more = isCut || overview.cells.some((cell) => cell.error) ? '+' : '';
  const [longest] = gather(overview, 'blocked').sort(byWait);
  const tile = (label, value) => h('div.card', h('dt', label), h('dd', value));
  return h('dl.tiles',
    tile(path ? 'Holds in the namespace' : 'Holds', total(namespaces, 'holds') + more),
    tile(path ? 'Waiters in the namespace' : 'Waiters', total(namespaces, 'waits') + more),
    tile('Longest wait', longest ? age(overview, longest.waiter.since) : '–'),
    tile(path ? 'Sessions in the cluster' : 'Sessions', total(cells, 'sessions')));
}

function missing(overview) {
  const failed = overview.cells.length - available(overview).length;
  return failed > 0 && `excludes ${plural(failed, 'unavailable cell')}`;
}

/** One row per lock: those with the oldest waits, and those with the longest queues. */
function waits(overview) {
  const oldest = gather(overview, 'blocked').sort(byWait);
  const longest = gather(overview, 'contended').sort((a, b) => b.waiters_total - a.waiters_total || byWait(a, b));
  const ranked = [...oldest.slice(0, RANKING_ROWS), ...longest.slice(0, RANKING_ROWS)];
  const rows = [...new Map(ranked.map((row) => [row.name, row])).values()].sort(byWait);
  const known = new Set([...oldest, ...longest].map((row) => row.name)).size;
  const cut = known > 0 && portion(rows.length, known, isRankingCut(overview, 'contended'), 'locks');
  const note = notes(
    cut && `${cut}: the oldest and the longest queues`,
    missing(overview),
    isScanPartial(overview) && 'may be incomplete',
    (cut || isScanPartial(overview)) && 'run lockstep blocked');
  return card('waits', 'Waits by lock', note, table(rows, [
    ['Lock', (row) => lockLink(row.name), '.text'],
    ['Holder', (row) => blocker(overview, row), '.text'],
    ['First waiter', (row) => client(overview, row.waiter), '.wide'],
    ['Held for', (row) => age(overview, row.holder?.since), '.number.wide'],
    ['Waited', (row) => age(overview, row.waiter.since), '.number'],
    ['Queue', (row) => count(row.waiters_total), '.number'],
  ], 'No clients are waiting.'));
}

function holds(overview, { locks, locks_total: total, partial }) {
  const note = partial
    ? `${locks.length} shown, only among the first ${plural(total, 'held lock')} by name; search for a longer path, or run lockstep list`
    : locks.length < total && `${locks.length} of ${plural(total, 'lock')}`;
  return card('holds', 'Holds, oldest first', note, table(locks, [
    ['Lock', (row) => lockLink(row.name), '.text'],
    ['Holder', (row) => blocker(overview, { ...row, holder: row }), '.text'],
    ['Token', (row) => row.token, '.number.wide'],
    ['Held for', (row) => age(overview, row.since), '.number'],
  ], 'No lock is held.'));
}

function namespaces(overview) {
  const rows = overview.activity.namespaces;
  const shown = rows.slice(0, NAMESPACE_ROWS);
  const named = (rows) => rows.filter((row) => row.name).length;
  const cut = portion(named(shown), named(rows), cutNamespaces(overview).length > 0, 'namespaces');
  const note = notes(cut && `${cut}: the busiest; search for another, or run lockstep top`, missing(overview));
  return card('namespaces', 'Namespaces', note, table(shown, [
    ['Name', (row) => (row.name ? pathLink(`/ls/${row.name}`, row.name) : h('span.note', 'all others in the cell')), '.text'],
    ['Cell', (row) => row.cell, '.number.wide'],
    ['Writes/s', (row) => rate(row.writes_per_second), '.number'],
    ['Grants/s', (row) => rate(row.grants_per_second), '.number.wide'],
    ['Failed/s', (row) => rate(row.failures_per_second), '.number.wide'],
    ['Refused/s', (row) => rate(row.refusals_per_second), '.number.wide'],
    ['Expired, 5 min', (row) => count(row.expired_holders), '.number.wide'],
    ['Holds', (row) => count(row.holds), '.number'],
    ['Waiters', (row) => count(row.waits), '.number'],
    ['Cell capacity used', (row) => (row.name ? `${Math.round(100 * row.fullness)}%` : '–'), '.number.wide'],
  ], 'No readable namespace is in use.'));
}

const isFaulty = (worker) => worker.state !== 'ok';

/** One row per pool, those with faulty workers first. */
function partitions(overview) {
  const { activity } = overview;
  const rows = groupBy(activity.workers, 'pool').map(([name, all]) => ({ name, all, faulty: all.filter(isFaulty) }));
  rows.sort((a, b) => b.faulty.length - a.faulty.length);
  const shown = rows.slice(0, RANKING_ROWS);
  const cut = portion(shown.length, rows.length, activity.workers_partial, 'pools');
  const note = notes(cut && `${cut}; run lockstep top`, missing(overview));
  const faults = (row) => groupBy(row.faulty, 'state').map(([state, { length }]) => badge('warn', `${length} ${state}`));
  return (rows.length > 0 || cut) && card('partitions', 'Partitions', note, table(shown, [
    ['Pool', (row) => pathLink(row.name), '.text'],
    ['State', (row) => (row.faulty.length > 0 ? faults(row) : badge('good', 'ok'))],
    ['Partitions', (row) => count(row.all[0].count), '.number.wide'],
    ['Workers', (row) => count(row.all.length) + (activity.workers_partial ? '+' : ''), '.number'],
  ]));
}

function workerState(worker) {
  if (worker.state === 'silent') return badge('warn', `silent ${duration(worker.silence_ms)}`);
  if (worker.state === 'stuck') return [badge('warn', 'stuck'), ` on ${worker.stuck.join(', ')}`];
  return worker.leaving ? badge('neutral', 'leaving') : badge('good', 'ok');
}

function workers(all, mayHaveMore) {
  const rows = [...all].sort((a, b) => isFaulty(b) - isFaulty(a)).slice(0, WORKER_ROWS);
  const note = notes(portion(rows.length, all.length, mayHaveMore, 'workers'), 'lockstep partitions shows what each owns');
  return rows.length > 0 && card('workers', 'Partition workers', note, table(rows, [
    ['Pool', (row) => pathLink(row.pool), '.wide'],
    ['Worker', (row) => [h('bdi', row.id ? `${row.id} (${row.client_id})` : row.client_id), ' ', h('span.id', `session ${row.session}`)], '.text'],
    ['State', workerState],
  ]));
}

function nodes({ health }, id = 'nodes') {
  const latency = (row) => `${(row.wal_latency_us / 1000).toLocaleString('en-US', { maximumSignificantDigits: 3 })} ms`;
  const disk = (row) => (row.disk_slow ? badge('warn', latency(row)) : latency(row));
  const silence = (row) => h('span', { title: row.address }, row.down ? badge('bad', 'down') : badge('warn', 'no status'));
  const rows = [...(health?.nodes ?? []), ...(health?.silent_nodes ?? [])].sort((a, b) => a.node - b.node);
  return card(id, 'Nodes', null, table(rows, [
    ['Node', (row) => row.node],
    ['State', (row) => (row.version ? badge('good', 'up') : silence(row))],
    ['Version', (row) => row.version ?? '–'],
    ['Disk latency', (row) => (row.version ? disk(row) : '–'), '.number'],
  ], 'Waiting for the health check.'));
}

/** A session belongs to no namespace, so the page of a `path` has the same rows as the overview. */
function lateSessions(overview, path) {
  const left = (row) => row.ttl_ms - row.silence_ms;
  const rows = gather(overview, 'late').sort((a, b) => left(a) - left(b));
  // Beyond this many rows, a session that one cell omitted could be closer to expiry than those shown.
  const shown = rows.slice(0, CELL_RANKING_ROWS_MAX);
  const cut = rows.length > 0 && portion(shown.length, rows.length, isRankingCut(overview, 'late'), 'sessions');
  const note = notes(
    cut,
    overview.own_sessions_only && 'shows only your own sessions',
    'silent for at least half of the TTL',
    missing(overview),
    isScanPartial(overview) && 'may be incomplete',
    (cut || isScanPartial(overview)) && 'run lockstep sessions');
  return card('late', path ? 'Late keep-alives in all namespaces' : 'Late keep-alives', note, table(shown, [
    ['Client', (row) => [h('bdi', row.client_id), ' ', h('span.id', `session ${row.session} as ${row.principal}`)], '.text'],
    ['Holds', (row) => count(row.holds), '.number'],
    ['Silent for', (row) => duration(row.silence_ms), '.number.wide'],
    ['Expires in', (row) => duration(left(row)), '.number'],
  ], overview.own_sessions_only ? "None of your sessions is late. Another principal's may be." : 'No session is late.'));
}

function replica(overview, cell, node) {
  const member = cell.members.find((member) => member.node === node);
  if (!member) return '–';
  if (node === cell.leader) return badge('accent', 'leader');
  if (!member.reachable) return hasAnswered(overview, node) ? badge('warn', 'unreachable') : badge('bad', 'down');
  if (member.stalled) return badge('warn', 'stalled');
  if (member.lag > LAG_MAX) return badge('warn', `${count(member.lag)} behind`);
  return badge('plain', member.voter ? 'follower' : 'learner');
}

/** Groups the cells that share a member. While a cell moves, it is in both groups, which are then shown as one. */
function groups(overview) {
  const key = (member) => `${member.node} ${member.address}`;
  const shareMember = (a, b) => a.members.some((member) => b.members.some((other) => key(member) === key(other)));
  let groups = [];
  for (const cell of available(overview)) {
    const related = groups.filter((group) => group.some((other) => shareMember(cell, other)));
    groups = [...groups.filter((group) => !related.includes(group)), [...related.flat(), cell]];
  }
  return groups.map((group) => group.sort((a, b) => a.cell - b.cell)).sort(([a], [b]) => a.cell - b.cell);
}

function groupTable(overview, cells) {
  const addresses = new Map(cells.flatMap((cell) => cell.members).map((member) => [member.node, member.address]));
  const nodes = [...addresses].sort(([a], [b]) => a - b).map(([node, address]) =>
    [[`Node ${node}`, h('span.id.address', address)], (cell) => replica(overview, cell, node)]);
  return table(cells, [
    ['Cell', (cell) => cell.cell],
    ...nodes,
    ['Term', (cell) => count(cell.term), '.number.wide'],
    ['Sessions', (cell) => count(cell.sessions), '.number.wide'],
    ['Locks', (cell) => count(cell.locks), '.number.wide'],
  ]);
}

/** One table per node group, and one for the cells whose members are unknown. */
function cells(overview) {
  const tables = groups(overview).map((group) => groupTable(overview, group));
  const failed = overview.cells.filter((cell) => cell.error);
  return card('cells', 'Cells and members', tables.length > 1 && plural(tables.length, 'group'), tables,
    failed.length > 0 && table(failed, [
      ['Cell', (cell) => cell.cell],
      ['Members', (cell) => h('span', { title: cell.error }, badge('bad', 'unknown'))],
    ]));
}

function title(name, ...extras) {
  return h('div.title', h('a', { href: '#' }, '← Overview'), h('h1', h('bdi.name', segments(name)), extras));
}

export function errorPage(name, message) {
  return [name && title(name), banner('bad', 'Cannot show this page', message)];
}

export function quotaPage(name, message) {
  return [name && title(name), banner('warn', 'Quota reached', message, [[
    "The dashboard's connections count against your quota, so this says nothing about the cluster's health. ",
    'Close some clients, or have an admin raise the quota.', see('"Quotas" in docs/ops/security.md'),
  ]])];
}

/** A browser does not tell a script why a connection failed. */
function disconnected() {
  const next = 'Open the dashboard of another node.';
  if (location.protocol !== 'https:') return banner('bad', 'Disconnected', 'this node is not responding', [next]);
  return banner('bad', 'Disconnected', 'this node is not responding, or it refuses your certificate', [
    `${next} If every node fails, your certificate may have expired or be on the deny-list. Reload this page to see the browser's reason.`,
  ]);
}

/** Without a quorum, a node admits the viewers that its copy of the policy lists, and cannot reject the others. */
function admissionAdvice(hasToken) {
  return hasToken
    ? 'If your token is mistyped, sign out and enter it again. Otherwise, open the dashboard of another node, or run lockstep health.'
    : 'If the cluster requires credentials, select "Use a token" and sign in to see the full diagnosis. Otherwise, run lockstep health.';
}

/** One error, and the `last` known content of the page, if any. `overview` is missing if its request failed. */
export function outagePage(name, overview, error, last, hasToken) {
  const advice = overview ? 'Open the dashboard of another node, or run lockstep health.' : admissionAdvice(hasToken);
  const failure = () => {
    if (error.status === 504) return banner('warn', 'Timed out', error.message, ['If this lasts, run lockstep health.']);
    return error.status ? banner('bad', 'Unavailable', error.message, [advice]) : disconnected();
  };
  return [
    name && !last && title(name),
    overview?.cells.some((cell) => cell.error) ? health(overview) : failure(),
    !name && overview?.health && nodes(overview, 'current-nodes'),
    h('p', { id: 'last-known' }, last
      ? [h('strong', `Last known state, from ${duration(Date.now() - last.time)} ago`), ` (${localTime(last.time)})`]
      : 'This tab has no earlier state to show.'),
    last && h('div.page.stale', last.content),
  ];
}

/** The overview of the cluster, or of a `path` with its `held` locks. */
export function overviewPage(overview, path, held, samples) {
  return [
    path && title(path),
    path ? problems(overview) : health(overview),
    gracePeriods(overview, path),
    incidents(overview),
    tiles(overview, path),
    !path && samples.charts(),
    path && workers(overview.activity.workers, overview.activity.workers_partial),
    waits(overview),
    namespaces(overview),
    !path && partitions(overview),
    path ? lateSessions(overview, path) : h('div.columns', nodes(overview), lateSessions(overview)),
    path && holds(overview, held),
    !path && cells(overview),
  ];
}

export const isUnused = (lock) => lock.holders_total + lock.waiters_total + lock.delays_total + lock.history.holds.length === 0;

function lockState(lock) {
  if (lock.in_grace_period) return badge('warn', `post-restore grace period, ${duration(lock.grace_left_ms)} left`);
  if (lock.holders_total === 0) return lock.delays_total > 0 ? badge('warn', 'delayed') : badge('good', 'free');
  return badge('accent', lock.permits > 1 ? `${lock.holders_total} of ${lock.permits} permits held` : `held, ${lock.mode}`);
}

export function lockPage(overview, lock) {
  const shown = (rows, total) => rows.length < total && `first ${rows.length} of ${count(total)}`;
  const { holds, start, truncated } = lock.history;
  const reach = [truncated && `latest ${holds.length}`, start && `reaches back ${age(overview, start)}`];
  const holder = (row) => [
    client(overview, row),
    row.release_requested && [' ', badge('warn', 'release requested')],
    row.value !== '' && h('div', h('span.id', 'value '), h('bdi.value', row.value)),
  ];
  const tone = (reason) => (['released', 'closed', 'cancelled'].includes(reason) ? 'neutral' : 'warn');
  const isOfLock = ({ pool }) => [`${pool}/members`, `${pool}/partitions`].includes(lock.name);
  const holdersNote = notes(
    shown(lock.holders, lock.holders_total),
    overview.own_sessions_only && lock.holders_total > 0 && 'only your own sessions are marked if they are silent');
  const delaysNote = notes(shown(lock.delays, lock.delays_total), 'ended holds that still block grants');
  const below = h('a', { href: link({ path: lock.name }) }, 'locks below this path');
  return [
    title(lock.name, ' ', lockState(lock)),
    problems(overview),
    isUnused(lock)
      ? banner('neutral', 'No recent use of this exact name', [
        /\s$/.test(lock.name) && 'It ends in a space. ', 'Check the spelling, or see the ', below, '.',
      ])
      : h('p', 'This page covers only this exact name. See also the ', below, '.'),
    workers(overview.activity.workers.filter(isOfLock), overview.activity.workers_partial),
    card('holders', 'Holders', holdersNote, table(lock.holders, [
      ['Client', holder, '.text'],
      ['Token', (row) => row.token, '.number'],
      ['Ends in', (row) => duration(row.left_ms), '.number.wide'],
      ['Held for', (row) => age(overview, row.since), '.number'],
    ], 'The lock has no holder.')),
    lock.delays_total > 0 && card('delays', 'Delays', delaysNote, table(lock.delays, [
      ['Former holder', (row) => row.session],
      ['Token', (row) => row.token, '.number'],
      ['Ends in', (row) => duration(row.left_ms), '.number'],
    ])),
    card('queue', 'Queue', shown(lock.waiters, lock.waiters_total), table(lock.waiters, [
      ['Client', (row) => [h('span.position', row.position), client(overview, row)], '.text'],
      ['Mode', (row) => row.mode, '.number.wide'],
      ['Waited', (row) => age(overview, row.since), '.number'],
    ], 'No clients are waiting.')),
    card('history', 'History', reach.filter(Boolean).join(', '), table(holds, [
      ['Client', (row) => client(overview, row), '.text'],
      ['Granted', (row) => localTime(row.since), '.wide'],
      ['End', (row) => badge(tone(row.reason), row.reason)],
      ['Token', (row) => row.token, '.number.wide'],
      ['Held for', (row) => duration(row.held_ms), '.number'],
    ], 'No hold has ended within the history.')),
  ];
}
