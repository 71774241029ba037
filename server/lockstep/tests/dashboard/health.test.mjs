// Tests what the banners say about stopped nodes and refused viewers. Run it with `.ci/dashboard`.

import assert from 'node:assert/strict';
import { test } from 'node:test';
import { setTimeout as sleep } from 'node:timers/promises';

import { HOLD, OPTIONS, open, screenshots, shows } from './browser.mjs';
import { Cluster, until } from './cluster.mjs';

const as = (name) => `--tls-cert certs/${name}.crt --tls-key certs/${name}.key`;

/** Starts three nodes with TLS, a deny-list each, and the teams `shop` and `pay`. The last node takes the leadership. */
async function startTeams(t, shopQuota = '') {
  const cluster = new Cluster(t);
  await cluster.run('cert ca test');
  for (const node of [1, 2, 3]) {
    await cluster.run(`cert node db${node} --host 127.0.0.${node + 1}`);
    cluster.write(`denied${node}`, '');
  }
  for (const name of ['ops', 'shop', 'pay']) await cluster.run(`cert client ${name}`);
  const nodes = await cluster.serve(4, (node) => `admins = ['cert:ops']
    leader_priority = ${node}
    tls = { ca = 'certs/ca.crt', cert = 'certs/db${node}.crt', key = 'certs/db${node}.key', deny_list = 'denied${node}' }`);
  cluster.env.LOCKSTEP_TLS_CA = 'certs/ca.crt';
  await cluster.init(as('ops'));
  const team = (name, quota) => `[principals."cert:${name}"]\n${quota}\n[namespaces.${name}]\nlock = ["cert:${name}"]\n`;
  cluster.write('policy.toml', team('shop', shopQuota) + team('pay', ''));
  await cluster.run(`policy apply policy.toml ${as('ops')}`);
  const openAs = (name, node) => {
    const [origin, path] = [`https://${node.http}`, `${cluster.directory}/certs/${name}`];
    return open(t, origin, { clientCertificates: [{ origin, certPath: `${path}.crt`, keyPath: `${path}.key` }] });
  };
  const deny = async (name, node) => {
    cluster.write(`denied${node.node}`, await cluster.run(`cert show --fingerprint certs/${name}.crt`));
    const status = () => cluster.start(`whoami --endpoints ${node.client} ${as(name)}`).closed;
    await until('the refusal', async () => (await status())[0] === 77);
  };
  return { cluster, nodes, openAs, deny };
}

/** Fails if a page reports an outage, or shows `foreign`, during the next two health checks. */
async function staysAvailable(pages, foreign) {
  for (let round = 0; round < 24; round++) {
    for (const page of pages) assert.doesNotMatch(await page.innerText('main'), /Unavailable/);
    assert.doesNotMatch(await pages.at(-1).innerText('main'), foreign);
    await sleep(500);
  }
}

test('stopped nodes are shown as down, with the next step', OPTIONS, async (t) => {
  const cluster = new Cluster(t);
  const nodes = await cluster.serve(2);
  await cluster.init();
  const page = await open(t, `http://${nodes[0].http}`);
  await shows(page, '#health', 'Healthy');
  for (const [node, card, finding] of [[3, '#nodes', 'node 3 is not responding'], [2, '#current-nodes', 'no leader']]) {
    nodes[node - 1].process.kill('SIGKILL');
    await shows(page, '#health', finding);
    await shows(page, `${card} tbody tr:nth-child(${node})`, 'down');
    await shows(page, `${card} tbody tr:first-child`, 'up');
    for (const line of await page.locator('#health li').allInnerTexts()) assert.match(line, /See ".+" in docs\/ops\/runbook\.md/);
    await shows(page, '#health', `node ${node} is not responding`);
    await shows(page, '#health', 'start it, or repair its network');
    await screenshots(page, `node-${node}-down`);
  }
});

test('several tabs all show the diagnosis of a frozen quorum', OPTIONS, async (t) => {
  const cluster = new Cluster(t);
  const nodes = await cluster.serve(1, () => '');
  await cluster.init();
  const url = `http://${nodes[0].http}`;
  const first = await open(t, url);
  const tabs = [first, ...(await Promise.all([1, 2, 3].map(() => first.context().newPage())))];
  for (const node of nodes.slice(1)) node.process.kill('SIGSTOP');
  await shows(first, '#health', 'no leader');
  await Promise.all(tabs.slice(1).map((tab) => tab.goto(url)));
  await Promise.all(tabs.map(async (tab) => {
    for (let refresh = 0; refresh < 4; refresh++) {
      await tab.waitForResponse(/api\/overview/);
      assert.doesNotMatch(await tab.innerText('main'), /Disconnected/);
    }
    await shows(tab, '#health', 'no leader');
  }));
});

/** Opens `count` tabs on a lock's page, and then freezes every node but theirs. */
async function openTabsAndLoseQuorum(t, count) {
  const cluster = new Cluster(t);
  const nodes = await cluster.serve(2);
  await cluster.init();
  const url = `http://${nodes[0].http}`;
  const tabs = [await open(t, url)];
  while (tabs.length < count) tabs.push(await tabs[0].context().newPage());
  for (const tab of tabs) {
    await tab.goto(`${url}/#lock=/ls/shop/job`);
    await shows(tab, '#holders');
  }
  for (const node of nodes.slice(1)) node.process.kill('SIGSTOP');
  await shows(tabs[0], '#health', 'no leader');
  return { nodes, url, tabs };
}

test('requests that queue in the node during an outage get a response', OPTIONS, async (t) => {
  const { url, tabs } = await openTabsAndLoseQuorum(t, 1);
  await tabs[0].close();
  // Four run at once, so the others start when much of their connection's lifetime has passed.
  const responses = await Promise.all(Array.from({ length: 12 }, () => fetch(`${url}/api/overview`)));
  const replies = await Promise.all(responses.map((response) => response.json()));
  assert.ok(replies.filter((reply) => reply.health?.state === 'unavailable').length > 4, JSON.stringify(replies));
});

test('requests that queue in the browser are no disconnection, but a frozen node is', OPTIONS, async (t) => {
  // Each tab makes two requests at once, and the browser opens six connections for all tabs.
  const { nodes, tabs } = await openTabsAndLoseQuorum(t, 10);
  const [context, failures] = [tabs[0].context(), []];
  let responses = 0;
  context.on('requestfailed', (request) => failures.push(`${request.url()}: ${request.failure().errorText}`));
  context.on('response', () => responses++);
  await until('two refreshes per tab', () => failures.length > 0 || responses >= 4 * tabs.length);
  assert.deepEqual(failures, []);
  for (const tab of tabs) await shows(tab, '#health', 'no leader');
  nodes[0].process.kill('SIGSTOP');
  await shows(tabs[0], '#health', 'Disconnected');
});

for (const [survivor, priority] of [['leader', 9], ['follower', 1]]) {
  test(`frozen nodes are shown as down by the former ${survivor}`, OPTIONS, async (t) => {
    const cluster = new Cluster(t);
    const nodes = await cluster.serve(1, (node) => `leader_priority = ${node === 1 ? priority : node}`);
    await cluster.init();
    const page = await open(t, `http://${nodes[0].http}`);
    await shows(page, `#cells tbody td:nth-child(${survivor === 'leader' ? 2 : 4})`, 'leader');
    for (const node of nodes.slice(1)) node.process.kill('SIGSTOP');
    await shows(page, '#health', 'no leader');
    for (const node of [2, 3]) await shows(page, `#current-nodes tbody tr:nth-child(${node})`, 'down');
    await screenshots(page, 'frozen');
  });
}

test('a reached quota is named, and nobody sees an outage', OPTIONS, async (t) => {
  const { cluster, nodes, openAs } = await startTeams(t, 'max_connections = 20');
  const clients = Array.from({ length: 19 }, (_, index) => cluster.start(`lock /ls/shop/${index} --ttl 60s ${as('shop')}`, ...HOLD));
  await until('the holders', async () => (await cluster.run(`list /ls/shop ${as('ops')}`)).split('/ls/shop/').length > 19);
  const shop = await openAs('shop', nodes[0]);
  await shows(shop, '#health', /Quota reached.*cert:shop has reached max_connections = 20/);
  await screenshots(shop, 'quota');
  const top = cluster.start(`top --timeout 2s ${as('shop')}`);
  await top.closed;
  assert.match(top.output + top.errors, /max_connections = 20/);
  assert.doesNotMatch(top.output, /no readable namespace|unavailable:/);
  const pay = await openAs('pay', nodes[0]);
  await shows(pay, '#health', 'Healthy');
  await staysAvailable([shop, pay], /max_connections/);
  for (const client of clients) client.stdin.end();
  await shows(shop, '#health', 'Healthy');
});

test("a denied certificate is named, and is not another viewer's outage", OPTIONS, async (t) => {
  const { cluster, nodes, openAs, deny } = await startTeams(t);
  await cluster.run(`lease acquire /ls/shop/job --ttl 1h --key-file key ${as('shop')}`);
  for (const node of nodes.slice(1)) await deny('shop', node);
  const shop = await openAs('shop', nodes[0]);
  await shows(shop, '#rejection', 'deny-list');
  const pay = await openAs('pay', nodes[0]);
  await shows(pay, '#health', /Degraded.*access settings differ/);
  await staysAvailable([shop, pay], /refuse/);
  const health = cluster.start(`health ${as('shop')}`);
  assert.equal((await health.closed)[0], 3, health.output + health.errors);
});

test('a certificate that the node refuses is named as a possible cause', OPTIONS, async (t) => {
  const { nodes, openAs, deny } = await startTeams(t);
  const page = await openAs('shop', nodes[0]);
  await shows(page, '#health', 'Healthy');
  for (const node of nodes) await deny('shop', node);
  await shows(page, '#health', /Disconnected.*refuses your certificate.*deny-list/);
  await screenshots(page, 'refused');
});
