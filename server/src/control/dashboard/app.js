// Polls the node and shows the page that the URL's fragment selects.

import { Samples } from './charts.js';
import { h, patch } from './dom.js';
import { banner, errorPage, link, lockPage, overviewPage } from './views.js';

const INTERVAL_MS = 1000;
const TIMEOUT_MS = 6000;
const TOKEN = 'lockstep-token';

const $ = (selector) => document.querySelector(selector);
const samples = new Samples();
let timer;
/** Increases with each refresh, so that the reply to an earlier one is dropped. */
let generation = 0;
/** The last page that loaded. It stays visible, dimmed, while the node does not respond. */
let last = null;

async function get(path, parameters) {
  const token = sessionStorage.getItem(TOKEN);
  const response = await fetch(`api/${path}?${new URLSearchParams(parameters)}`, {
    headers: token ? { authorization: `Bearer ${token}` } : {},
    signal: AbortSignal.timeout(TIMEOUT_MS),
  });
  const body = await response.json();
  if (!response.ok) throw Object.assign(new Error(body.error), { status: response.status });
  return body;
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

function showSignIn(rejection, isOptional = false) {
  stop();
  last = null;
  sessionStorage.removeItem(TOKEN);
  $('main').replaceChildren();
  $('#identity').textContent = '';
  // The node would reject the token only after it had crossed the network.
  $('#sign-in input').disabled = $('#sign-in .primary').disabled = !isSecureContext;
  $('#rejection').textContent = isSecureContext ? rejection : 'A token needs HTTPS, or a connection to localhost.';
  $('#cancel').hidden = !isOptional;
  $('#sign-in').hidden = false;
  $('#search').hidden = $('#token').hidden = true;
  $('#sign-in input').focus();
}

async function refresh() {
  const [current, started, hash] = [stop(), performance.now(), location.hash];
  const route = new URLSearchParams(hash.slice(1));
  const [name, path] = [route.get('lock'), route.get('path')];
  document.title = name || path ? `${name ?? path} · Lockstep` : 'Lockstep';
  try {
    const [overview, lock] = await Promise.all([get('overview', { path: path ?? '' }), name && get('lock', { name })]);
    if (current !== generation) return;
    samples.add(overview);
    const build = () => (lock ? lockPage(overview, lock) : overviewPage(overview, path, samples));
    last = { hash, build, time: new Date() };
    const identity = [overview.principal, `node ${overview.node}`].filter(Boolean).join(' · ');
    patch($('#identity'), h('span', identity, h('span.version', ` · v${overview.version}`)));
    show(build());
  } catch (error) {
    if (current !== generation) return;
    // A missing token needs no explanation, unless it is not enough.
    const isExpected = !sessionStorage.getItem(TOKEN) && error.message.startsWith('a token or');
    if (error.status === 401) return showSignIn(isExpected ? '' : error.message);
    const cause = error.status ? error.message : 'this node is not responding; open the dashboard of another node';
    if (last?.hash === hash && (error.status ?? 500) >= 500) {
      const details = [`Showing data from ${last.time.toLocaleTimeString()}.`];
      show(banner('bad', error.status ? 'Unavailable' : 'Disconnected', cause, details), h('div.page.stale', last.build()));
    } else {
      show(errorPage(name ?? path, cause));
    }
  }
  if (!document.hidden) timer = setTimeout(refresh, Math.max(100, started + INTERVAL_MS - performance.now()));
}

$('#search').addEventListener('submit', (event) => {
  event.preventDefault();
  const text = $('#search input').value.trim().replace(/\/+$/, '');
  const name = text.startsWith('/') ? text : `/ls/${text}`;
  location.hash = link(name.split('/').length > 3 ? { lock: name } : { path: name });
  event.target.reset();
});

$('#sign-in').addEventListener('submit', (event) => {
  event.preventDefault();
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

$('#cancel').addEventListener('click', refresh);

window.addEventListener('hashchange', () => {
  scrollTo(0, 0);
  refresh();
});
document.addEventListener('visibilitychange', () => document.hidden || !$('#sign-in').hidden || refresh());
refresh();
