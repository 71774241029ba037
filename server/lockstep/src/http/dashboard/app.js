// Polls the node and shows the page that the URL's fragment selects.

import { Samples } from './charts.js';
import { h, patch } from './dom.js';
import { errorPage, isUnused, link, lockPage, outagePage, overviewPage, quotaPage } from './views.js';

const INTERVAL_MS = 1000;
/** Each attempt can take a connection that the viewer's applications need. */
const QUOTA_INTERVAL_MS = 10_000;
/** How long the node may leave all tabs without a response. */
const SILENCE_MS = 6000;
/** Ends a request that is lost while others succeed. */
const TIMEOUT_MS = 60_000;
const TOKEN = 'lockstep-token';
/** A random id that lasts until the viewer changes. It marks the viewer's entries in the tab's history. */
const VISIT = 'lockstep-visit';

const $ = (selector) => document.querySelector(selector);
let samples = new Samples();
let timer;
/** Increases with each refresh, so that the reply to an earlier one is dropped. */
let generation = 0;
/** The fragment of the latest search, until its result is known. */
let searched = null;
/** Whether the URL's fragment reveals nothing of a viewer with credentials, so that it can outlast a sign-in. */
let isFragmentPublic = history.state === null;

async function get(path, parameters) {
  const token = sessionStorage.getItem(TOKEN);
  // All tabs share six connections, so a request can wait long in the browser while the node answers the others.
  const [responses, request] = [new BroadcastChannel('lockstep-responses'), new AbortController()];
  const abortAfter = (ms) => setTimeout(() => request.abort(), ms);
  const timeout = abortAfter(TIMEOUT_MS);
  let silence = abortAfter(SILENCE_MS);
  responses.onmessage = () => {
    clearTimeout(silence);
    silence = abortAfter(SILENCE_MS);
  };
  try {
    const response = await fetch(`api/${path}?${new URLSearchParams(parameters)}`, {
      headers: token ? { authorization: `Bearer ${token}` } : {},
      // Otherwise Chromium sends the identical requests of several tabs one at a time.
      cache: 'no-store',
      signal: request.signal,
    });
    responses.postMessage(null);
    const body = await response.json();
    if (!response.ok) throw Object.assign(new Error(body.error), { status: response.status });
    return body;
  } finally {
    responses.close();
    clearTimeout(timeout);
    clearTimeout(silence);
  }
}

/** Reads a lock. A search for an unused name means the held locks below it, if there are any. */
async function getLock(name, isSearch) {
  const lock = await get('lock', { name });
  return { ...lock, meansPath: isSearch && isUnused(lock) && (await get('holds', { path: name })).locks_total > 0 };
}

function stop() {
  clearTimeout(timer);
  return ++generation;
}

function show(...content) {
  $('#sign-in').hidden = true;
  $('#search').hidden = $('#token').hidden = false;
  $('#token').textContent = sessionStorage.getItem(TOKEN) ? 'Sign out' : 'Use a token';
  patch($('main'), h('main', h('div.page', content)));
}

/** Marks the current history entry as this viewer's, and removes its fragment if an earlier viewer marked it. */
function claimHistoryEntry() {
  const visit = sessionStorage.getItem(VISIT);
  if (history.state !== visit) history.replaceState(visit, '', history.state ? location.pathname : location.href);
}

/** Removes everything that the tab keeps for a viewer, apart from the page, which `showSignIn` clears. */
function forgetViewer() {
  sessionStorage.clear();
  if (isFragmentPublic) history.replaceState(null, '');
  claimHistoryEntry();
  searched = null;
  samples = new Samples();
  document.title = 'Lockstep';
  $('#rejection').textContent = '';
  $('#search').reset();
}

/** An optional sign-in can be cancelled, so the current viewer stays until a token is entered. */
function showSignIn(rejection, isOptional = false) {
  stop();
  if (!isOptional) forgetViewer();
  $('main').replaceChildren();
  $('#cluster').textContent = $('#identity').textContent = '';
  // The node would reject the token only after it had crossed the network.
  $('#sign-in input').disabled = $('#sign-in .primary').disabled = !isSecureContext;
  $('#rejection').textContent = isSecureContext ? rejection : 'A token needs HTTPS, or a connection to localhost.';
  $('#cancel').hidden = !isOptional;
  $('#sign-in').hidden = false;
  $('#search').hidden = $('#token').hidden = true;
  $('#sign-in input').focus();
}

/** The tab keeps the state of the overview and of one other page, so that an outage and a reload do not hide them. */
const storageKey = (hash) => (hash ? 'lockstep-page' : 'lockstep-overview');

function remember(state) {
  try {
    sessionStorage.setItem(storageKey(state.hash), JSON.stringify(state));
  } catch {
    // The storage is full. The previous state remains, with its own age.
  }
}

function recall(hash) {
  const state = JSON.parse(sessionStorage.getItem(storageKey(hash)));
  return state?.hash === hash ? state : null;
}

function showHeader(overview, subject) {
  const [id, name] = [overview.cluster.slice(0, 8), overview.cluster_name];
  document.title = [subject, name ?? id, 'Lockstep'].filter(Boolean).join(' · ');
  patch($('#cluster'), h('span', name && `${name} `, h('span.id', { title: overview.cluster }, `cluster ${id}`)));
  const identity = [overview.principal, `node ${overview.node}`].filter(Boolean).join(' · ');
  patch($('#identity'), h('span', identity, h('span.version', ` · v${overview.version}`)));
}

async function refresh() {
  claimHistoryEntry();
  const [current, started, hash] = [stop(), performance.now(), location.hash];
  const route = new URLSearchParams(hash.slice(1));
  const [name, path] = [route.get('lock'), route.get('path')];
  const page = ({ overview, detail }) => (name ? lockPage(overview, detail) : overviewPage(overview, path, detail, samples));
  const [summary, details] = await Promise.allSettled([
    get('overview', { path: path ?? '' }),
    name ? getLock(name, hash === searched) : path && get('holds', { path }),
  ]);
  if (current !== generation) return;
  if (details.value) searched = null;
  if (details.value?.meansPath) return location.replace(link({ path: name }));
  const [overview, error] = [summary.value, summary.reason ?? details.reason];
  const interval = error?.status === 429 ? QUOTA_INTERVAL_MS : INTERVAL_MS;
  if (!document.hidden) timer = setTimeout(refresh, Math.max(100, started + interval - performance.now()));
  const hasToken = Boolean(sessionStorage.getItem(TOKEN));
  if (error?.status === 401) {
    // A missing token needs no explanation, unless it is not enough.
    const isExpected = !hasToken && error.message.startsWith('a token or');
    return showSignIn(isExpected ? '' : error.message);
  }
  if (!sessionStorage.getItem(VISIT)) sessionStorage.setItem(VISIT, Math.random());
  claimHistoryEntry();
  if (overview) samples.add(overview);
  const latest = overview ?? recall('')?.overview;
  if (latest) showHeader(latest, name ?? path);
  if (error?.status < 500) {
    // The caller may no longer read it.
    if (recall(hash)) sessionStorage.removeItem(storageKey(hash));
    show((error.status === 429 ? quotaPage : errorPage)(name ?? path, error.message));
  } else if (error || overview.cells.every((cell) => cell.error)) {
    const last = recall(hash);
    const isSameCluster = last && (!overview || overview.cluster === last.overview.cluster);
    show(outagePage(name ?? path, overview, error, isSameCluster && { time: last.time, content: page(last) }, hasToken));
  } else {
    const state = { hash, time: Date.now(), overview, detail: details.value };
    // Cells lose their quorum moments apart, and the first must not drop out of the last known state.
    if (!overview.cells.some((cell) => cell.error)) remember(state);
    show(page(state));
  }
  const shown = error ? recall(hash)?.overview : overview;
  isFragmentPublic = !hasToken && (!shown || shown.principal === 'anonymous');
}

$('#search').addEventListener('submit', (event) => {
  event.preventDefault();
  // A name may end in a space, but never in a slash.
  const text = $('#search input').value.trimStart();
  const name = (text.startsWith('/') ? text : `/ls/${text}`).replace(/\/+$/, '');
  const isLock = name.split('/').length > 3 && !text.endsWith('/');
  // The overview is the page of the root.
  searched = ['', '/ls'].includes(name) ? '' : link(isLock ? { lock: name } : { path: name });
  // An earlier poll can end before the `hashchange` event, and would pass for the result of this search.
  stop();
  if (location.hash === searched) refresh();
  else location.hash = searched;
  event.target.reset();
});

$('#sign-in').addEventListener('submit', (event) => {
  event.preventDefault();
  forgetViewer();
  // A header cannot carry every character. The node rejects what remains of an invalid token.
  sessionStorage.setItem(TOKEN, encodeURIComponent($('#sign-in input').value.trim()));
  event.target.reset();
  refresh();
});

$('#token').addEventListener('click', () => {
  const wasSignedIn = sessionStorage.getItem(TOKEN);
  showSignIn('', !wasSignedIn);
  if (wasSignedIn) refresh();
});

$('#cancel').addEventListener('click', () => {
  $('#sign-in').reset();
  refresh();
});

window.addEventListener('hashchange', () => {
  scrollTo(0, 0);
  refresh();
});
document.addEventListener('visibilitychange', () => document.hidden || !$('#sign-in').hidden || refresh());
refresh();
