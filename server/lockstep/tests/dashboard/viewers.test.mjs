// Tests signing in, and what a viewer with few permissions is told. Run it with `.ci/dashboard`.

import assert from 'node:assert/strict';
import { readFileSync } from 'node:fs';
import { test } from 'node:test';

import { HOLD, OPTIONS, open, screenshots, search, shows } from './browser.mjs';
import { Cluster, until } from './cluster.mjs';

/** @typedef {import('playwright-core').Page} Page */

const OPS = '--tls-cert certs/ops.crt --tls-key certs/ops.key';
const LOCK = '/ls/shop/job';
const UNKNOWN_TOKEN = `lst_${'0'.repeat(64)}`;

/**
 * Starts three nodes with TLS. `token` may use the namespace `shop`, and the certificate `auditor` may read everything.
 * @param {import('node:test').TestContext} t
 * @param {string} [extraPolicy]
 */
async function startShop(t, extraPolicy = '') {
  const cluster = new Cluster(t);
  await cluster.run('cert ca test');
  for (const node of [1, 2, 3]) await cluster.run(`cert node db${node} --host 127.0.0.${node + 1}`);
  for (const name of ['ops', 'auditor', 'pay']) await cluster.run(`cert client ${name}`);
  const hash = (await cluster.run('token create shop.token')).trim();
  const nodes = await cluster.serve(1, (node) => `admins = ['cert:ops']
    tls = { ca = 'certs/ca.crt', cert = 'certs/db${node}.crt', key = 'certs/db${node}.key' }`);
  cluster.env.LOCKSTEP_TLS_CA = 'certs/ca.crt';
  await cluster.init(OPS);
  cluster.write('policy.toml', `[principals."token:shop"]\ntokens = ["${hash}"]\n[principals."cert:auditor"]\n[principals."cert:pay"]
    [namespaces.shop]\nlock = ["token:shop"]\n[namespaces."*"]\nread = ["cert:auditor"]\n${extraPolicy}`);
  await cluster.run(`policy apply policy.toml ${OPS}`);
  await cluster.ready(OPS);
  const url = `https://${nodes[0].http}`;
  /** @type {(name: string) => Promise<Page>} */
  const openAs = (name) => {
    const path = `${cluster.directory}/certs/${name}`;
    return open(t, url, { clientCertificates: [{ origin: url, certPath: `${path}.crt`, keyPath: `${path}.key` }] });
  };
  return { cluster, nodes, url, openAs, token: readFileSync(`${cluster.directory}/shop.token`, 'utf8').trim() };
}

/** @type {(page: Page, token: string) => Promise<void>} */
async function signIn(page, token) {
  await page.fill('#sign-in input', token);
  await page.click('#sign-in .primary');
}

/**
 * Loads a page of the dashboard, as a link on another site does.
 * @type {(page: Page, address: string) => Promise<void>}
 */
async function follow(page, address) {
  await page.goto('about:blank');
  await page.goto(address);
}

/**
 * A node asks for credentials until it notices that the quorum is lost.
 * @type {(page: Page, address: string) => Promise<void>}
 */
async function followUntilUnavailable(page, address) {
  await until('the outage', async () => {
    await follow(page, address);
    await shows(page, '#health, #sign-in:visible');
    return page.isVisible('#health');
  });
}

/** @type {(page: Page, token: string, name?: string) => Promise<void>} */
async function signInShowsLock(page, token, name = LOCK) {
  await signIn(page, token);
  await shows(page, '#identity', 'token:shop');
  assert.deepEqual(await page.locator('h1 .name').allTextContents(), [name]);
}

test("a viewer is told that other principals' late sessions are omitted", OPTIONS, async (t) => {
  const { cluster, url, openAs, token } = await startShop(t);
  const holder = cluster.start(`lock ${LOCK} --ttl 60s ${OPS}`, ...HOLD);
  const [tenant, admin] = [await open(t, url), await openAs('ops')];
  await signIn(tenant, token);
  await shows(tenant, '.tiles .card:first-child dd', /^1$/);
  holder.kill('SIGSTOP');
  cluster.start(`lease acquire ${LOCK} --ttl 1h --key-file key --token-file shop.token`);
  await shows(admin, '#late', `/${holder.pid}`);
  await shows(tenant, '#waits a', LOCK);
  assert.match(await tenant.innerText('#late'), /only your own sessions.*None of your sessions is late/s);
  await screenshots(tenant, 'own-sessions');
  await tenant.click('#waits a');
  await shows(tenant, '#holders .note', 'only your own sessions');
  await screenshots(tenant, 'own-sessions-lock');
  for (const page of [admin, await openAs('auditor')]) assert.doesNotMatch(await page.innerText('#late'), /your/);
});

test('a new tab without a quorum suggests signing in', OPTIONS, async (t) => {
  const { nodes, url, token } = await startShop(t);
  for (const node of nodes.slice(1)) node.process.kill('SIGKILL');
  const page = await open(t, url);
  await followUntilUnavailable(page, url);
  assert.match(await page.innerText('#health'), /^Unavailable.*sign in/s);
  assert.doesNotMatch(await page.innerText('#health'), /another node/);
  await screenshots(page, 'no-quorum-anonymous');
  await page.click('#token');
  await signIn(page, UNKNOWN_TOKEN);
  await shows(page, '#health', 'token is mistyped');
  await page.click('#token');
  await shows(page, '#token', 'Use a token');
  await page.click('#token');
  await signIn(page, token);
  await shows(page, '#health', /Unavailable.*no leader.*node 3 is not responding/);
});

test('a link to a lock survives signing in', OPTIONS, async (t) => {
  const { cluster, nodes, url, openAs, token } = await startShop(t);
  const link = `${url}/#lock=${LOCK}`;

  await t.test('in a new tab', async () => {
    const page = await (await open(t, url)).context().newPage();
    await page.goto(link);
    await signInShowsLock(page, token);
  });

  await t.test('after a mistyped token', async () => {
    const page = await open(t, url);
    await follow(page, link);
    await signIn(page, UNKNOWN_TOKEN);
    await shows(page, '#rejection', 'not in the policy');
    await signInShowsLock(page, token);
  });

  await t.test('in a tab whose token is no longer valid', async () => {
    const page = await open(t, url);
    await signIn(page, token);
    await shows(page, '#identity', 'token:shop');
    await page.goto(`${url}/assets/icon.svg`);
    await page.evaluate((stale) => sessionStorage.setItem('lockstep-token', stale), UNKNOWN_TOKEN);
    await page.goto(link);
    await signInShowsLock(page, token);
  });

  await t.test('with a certificate that may not read it', async () => {
    const page = await openAs('pay');
    await follow(page, link);
    await shows(page, '#health', 'lacks the `read` permission');
    await page.click('#token');
    await signInShowsLock(page, token);
  });

  await t.test('and leads to no other site', async () => {
    const page = await openAs('pay');
    await follow(page, `${url}/#lock=//127.0.0.1:1/`);
    await page.click('#token');
    await signInShowsLock(page, token, '//127.0.0.1:1/');
    assert.equal(new URL(page.url()).origin, url);
  });

  await t.test('after an outage', async () => {
    const page = await open(t, url);
    for (const node of nodes.slice(1)) node.process.kill('SIGKILL');
    await followUntilUnavailable(page, link);
    for (const { node } of nodes.slice(1)) cluster.start(`serve --config ${node}.toml`);
    await cluster.ready(OPS);
    await signInShowsLock(page, token);
  });
});

test("an anonymous viewer's page survives signing in, but not signing out", OPTIONS, async (t) => {
  const { url, token } = await startShop(t, '[principals.anonymous]\n[namespaces.public]\nread = ["anonymous", "token:shop"]');
  for (const [name, card] of [[LOCK, '#health'], ['/ls/public/job', '#holders']]) {
    const page = await open(t, url);
    await follow(page, `${url}/#lock=${name}`);
    await shows(page, card);
    await page.click('#token');
    await signInShowsLock(page, token, name);
    await search(page, '/ls/secret/job');
    await shows(page, '#health', 'lacks the `read` permission');
    await page.click('#token');
    await shows(page, '#identity', 'anonymous');
    assert.equal(new URL(page.url()).hash, '');
  }
});
