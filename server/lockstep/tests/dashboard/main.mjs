// Tests the dashboard in Chromium. Run it with `.ci/dashboard`.

import assert from 'node:assert/strict';
import { spawn } from 'node:child_process';
import { readFileSync } from 'node:fs';
import { test } from 'node:test';
import { setTimeout as sleep } from 'node:timers/promises';

import { DESKTOP, HOLD, OPTIONS, open, screenshots, search, shows } from './browser.mjs';
import { Cluster, Leases, until } from './cluster.mjs';

const { LOCKSTEP_DASHBOARD_LOCKS = 1_000_000 } = process.env;

test('a queue builds up behind a holder that stops responding', OPTIONS, async (t) => {
  const cluster = new Cluster(t);
  const url = await cluster.dev('--replicas 3 --cells 4');
  await cluster.ready();
  const page = await open(t, url);
  await shows(page, '#health', 'Healthy');
  await page.click('#token');
  await page.click('#cancel');
  await shows(page, '#waits', 'No clients are waiting');

  const lease = (name, owner) => cluster.start(`lease acquire ${name} --ttl 1h --key-file ${owner} --owner ${owner}`);
  const name = '/ls/shop/import';
  await lease(name, 'importer-1').closed;
  await cluster.run('lease release --force --key-file importer-1');
  await cluster.run(`lease acquire ${name} --ttl 1s --key-file importer-2 --owner importer-2`);
  const holder = cluster.start(`lock ${name} --ttl 60s --value batch-1742`, ...HOLD);
  await until('the grant', async () => (await cluster.run(`get ${name}`)).includes('batch-1742'));
  await Promise.all([lease('/ls/billing/invoices', 'billing-1').closed, lease('/ls/search/reindex', 'indexer-1').closed]);
  lease(name, 'importer-3');
  await shows(page, '#waits', 'importer-3');
  lease('/ls/billing/invoices', 'billing-2');
  lease(name, 'importer-4');
  await shows(page, '#waits tbody tr:first-child td:last-child', '2');
  await shows(page, '#waits tbody tr:first-child', new RegExp(`${name}.*/${holder.pid}.*importer-3`));
  await shows(page, '#waits tbody tr:last-child', /invoices.*billing-1.*billing-2/);
  assert.deepEqual(await page.locator('#waits a').allTextContents(), [name, '/ls/billing/invoices']);
  await shows(page, '#namespaces', 'search');

  holder.kill('SIGSTOP');
  await shows(page, '#late', `/${holder.pid}`);
  await shows(page, '#waits', 'silent');
  await shows(page, '.legend', /Median [\d.]+ m?s/);
  await screenshots(page, 'overview');
  await page.click('#waits a');
  await shows(page, '#holders', 'batch-1742');
  const [{ token }] = JSON.parse(await cluster.run(`get ${name} --json`)).holders;
  assert.ok(BigInt(token) > 2n ** 53n);
  await shows(page, '#holders .number', token);
  await shows(page, '#queue', /importer-3.*importer-4/);
  await shows(page, '#history', /importer-2.*expired.*importer-1.*released/);
  await screenshots(page, 'lock');
  await shows(page, '#holders', 'importer-3');
  await shows(page, '#history tbody tr:first-child', new RegExp(`/${holder.pid}.*expired`));

  await search(page, 'billing');
  await shows(page, '#waits tbody tr:only-child', 'invoices');
  assert.doesNotMatch(await page.textContent('main'), /unavailable/i);
  await lease('/ls/shop/order/7', 'order-1').closed;
  lease('/ls/shop/order/7', 'order-2');
  await page.goto(`${url}/#lock=/ls/shop/order`);
  await shows(page, '#health', 'No recent use');
  await screenshots(page, 'prefix');
  await page.click('#health a');
  await shows(page, '#waits tbody tr:only-child', '/ls/shop/order/7');
  await shows(page, '#holds tbody tr:only-child', /order\/7.*order-1/);
  await search(page, '/etc/shop/x');
  await shows(page, '#health', 'must start with /ls/');
});

async function firstScreenShows(page, selector, hasText) {
  await shows(page, selector, hasText);
  const { y, height } = await page.locator(selector, { hasText }).first().boundingBox();
  assert.ok(y + height < DESKTOP.height, `${hasText} needs scrolling`);
}

test('the first screen names the incidents of tenants', OPTIONS, async (t) => {
  const cluster = new Cluster(t);
  const url = await cluster.dev('--replicas 1 --cells 1');
  await cluster.ready();
  const leases = new Leases(t, cluster.env.LOCKSTEP_ENDPOINTS);
  // More namespaces than the cell tracks by name.
  for (let index = 0; index < 200; index++) await leases.acquire(`/ls/a${index}/x`, `idle-${index}`);
  await leases.acquire('/ls/mail/send', 'sender');
  let sent = 0;
  const load = setInterval(() => {
    for (let index = 0; index < 10; index++) leases.acquire(`/ls/bulk/${++sent}`, `bulk-${sent}`);
    leases.acquire('/ls/mail/send', `spinner-${sent}`, { waitMs: 0 });
    if (sent % 500 === 0) leases.acquire(`/ls/pay/${sent}`, `payer-${sent}`, { ttlMs: 1000 });
  }, 20);
  t.after(() => clearInterval(load));
  const worker = (value) => cluster.start('lock /ls/shop/orders/members --shared --ttl 40s --value', value, ...HOLD);
  const [, dead] = [worker('count=16 id=pod-0 stuck=4,5'), worker('count=16 id=pod-1')];
  const page = await open(t, url);
  await shows(page, '#partitions td:last-child', '2');
  dead.kill('SIGSTOP');
  for (const text of [/bulk: causes \d+%/, /mail: .*spins.*spinner/, /pay: \d+ holders expired/, /pod-0 .*stuck.*4-5/, /pod-1 .*silent/]) {
    await firstScreenShows(page, '#incidents li', text);
  }
  await shows(page, '#namespaces tbody tr:first-child', 'bulk');
  await screenshots(page, 'incidents');
  await page.click('#incidents a');
  await shows(page, '#workers', /pod-0.*stuck on 4, 5/);
  await screenshots(page, 'workers');
});

test('slow disks are named and logged', OPTIONS, async (t) => {
  const cluster = new Cluster(t);
  const nodes = await cluster.serve(8, () => "io = 'epoll'");
  await cluster.init();
  const page = await open(t, `http://${nodes[0].http}`);
  await shows(page, '#nodes tbody tr:last-child', /^3up\d+\.\d+.* ms$/);
  const delay = ['-f', '-e', 'trace=pwritev2', '-e', 'inject=pwritev2:delay_enter=300ms'];
  const tracers = nodes.slice(1).map((node) => spawn('strace', [...delay, '-p', node.process.pid], { stdio: 'ignore' }));
  await firstScreenShows(page, '#health', /Degraded.*node 2 takes 3\d\d ms.*node 3 takes 3\d\d ms/);
  assert.deepEqual(nodes.map((node) => node.process.errors.includes('WAL writes are slow')), [false, true, true]);
  assert.match(await cluster.run('status'), /node 2 +version \S+ +leader priority 1 +disk latency 3\d\d ms \(slow\)/);
  await screenshots(page, 'slow-disks');
  tracers.forEach((tracer) => tracer.kill());
  await shows(page, '#health', 'Healthy');
});

test('a namespace lists its oldest holds, and a long queue hides no other', OPTIONS, async (t) => {
  const cluster = new Cluster(t);
  const url = await cluster.dev('--replicas 1 --cells 1');
  await cluster.ready();
  const leases = new Leases(t, cluster.env.LOCKSTEP_ENDPOINTS);
  // The oldest holds sort last by name, beyond the first page of a list.
  const names = Array.from({ length: 200 }, (_, index) => `/ls/shop/${999 - index}`);
  await leases.acquire('/ls/shop-eu/older', 'other');
  for (const name of names) assert.equal(await leases.acquire(name, `holder-${name.slice(-3)}`), 0);
  // The second oldest queue is the shortest of all.
  for (const [index, length] of [20, 1, ...Array(20).fill(2)].entries()) {
    for (let place = 0; place < length; place++) assert.equal(await leases.acquire(names[index], `w-${index}-${place}`), 1);
  }
  const page = await open(t, url);
  await page.click('#namespaces bdi:text-is("shop")');
  await shows(page, '#holds .note', '50 of 200 locks');
  await shows(page, '#holds tbody tr:first-child', 'holder-999');
  assert.deepEqual(await page.locator('#holds a').allTextContents(), names.slice(0, 50));
  assert.deepEqual(await page.locator('#waits a').allTextContents(), names.slice(0, 9));
  await screenshots(page, 'namespace');
});

test('names, owners and values are shown as text', OPTIONS, async (t) => {
  const cluster = new Cluster(t);
  const url = await cluster.dev('--replicas 1 --cells 1');
  const markup = '<img src=x onerror=alert(1)><script>alert(2)</script>"\'&amp;#?%41+';
  const name = `/ls/<b>x/${markup}${'w'.repeat(400)}`;
  await cluster.run('lease acquire --ttl 1h --key-file a', name, '--owner', markup, '--value', markup);
  cluster.start('lease acquire --ttl 1h --key-file b', name, '--owner', markup);
  const page = await open(t, url);
  await shows(page, '#waits a', name);
  await shows(page, '#namespaces a', '<b>x');
  await screenshots(page, 'markup');
  assert.equal(await page.locator('main :is(img, script, td b)').count(), 0);
  await page.click('#waits a');
  await shows(page, '#holders .value', markup);
  assert.equal(await page.textContent('h1 .name'), name);
  assert.equal(await page.locator('main :is(img, script, b)').count(), 0);
  assert.match((await fetch(url)).headers.get('content-security-policy'), /script-src 'self';.*trusted-types 'none'/);
  const foreign = await fetch(`${url}/api/overview`, { headers: { origin: 'http://example.com' } });
  assert.equal(foreign.status, 403);
});

test('a killed leader is replaced, and quorum loss is reported', OPTIONS, async (t) => {
  const cluster = new Cluster(t);
  const nodes = await cluster.serve(2);
  await cluster.init();
  const overview = async (node) => (await fetch(`http://${node.http}/api/overview`)).json();
  const id = await until('a leader', async () => (await overview(nodes[0])).cells?.[0].leader);
  const [leader, own, other] = [0, 1, 2].map((offset) => nodes[(id - 1 + offset) % 3]);
  const page = await open(t, `http://${own.http}`);
  await cluster.run('lease acquire /ls/shop/job --ttl 1h --key-file key --owner importer');
  await page.click('#namespaces a');
  await shows(page, '#holds', 'importer');
  await page.click('.brand');
  await shows(page, '#health', 'Healthy');
  await shows(page, '#cluster', `cluster ${cluster.id.slice(0, 8)}`);
  leader.process.kill('SIGKILL');
  await shows(page, '#health', new RegExp(`Degraded.*node ${id} is not responding`));
  await shows(page, `#cells tbody tr:first-child td:nth-child(${id + 1})`, 'down');
  await shows(page, '#cells tbody tr:first-child', 'leader');
  await screenshots(page, 'degraded');
  other.process.kill('SIGKILL');
  await shows(page, '#health', /Unavailable.*All cells: no leader/);
  await page.reload();
  await shows(page, '#last-known', /Last known state, from \d+s ago/);
  await shows(page, '.stale #namespaces', 'shop');
  assert.equal(await page.locator('.banner:visible').count(), 1);
  assert.doesNotMatch(await page.innerText('.stale'), /no reply|no leader|unavailable/);
  await screenshots(page, 'unavailable');
  await page.click('#namespaces a');
  await shows(page, '.stale #holds', 'importer');
  await page.click('#holds a');
  await shows(page, '#last-known', 'no earlier state');
  await shows(page, '#health', /Unavailable.*no leader/);
  await page.click('.brand');
  own.process.kill('SIGKILL');
  await shows(page, '.banner', 'Disconnected');
  await shows(page, '.stale #namespaces', 'shop');
  nodes.forEach(({ node }) => cluster.start(`serve --config ${node}.toml`));
  await shows(page, '#health:visible', 'Healthy');
  assert.equal(await page.locator('.stale, #last-known').count(), 0);
});

test('each caller sees what the policy permits', OPTIONS, async (t) => {
  const cluster = new Cluster(t);
  await cluster.run('cert ca test');
  for (const node of [1, 2, 3]) await cluster.run(`cert node db${node} --host 127.0.0.${node + 1}`);
  for (const name of ['ops', 'shop', 'stranger']) await cluster.run(`cert client ${name}`);
  const hash = (await cluster.run('token create billing.token')).trim();
  const token = readFileSync(`${cluster.directory}/billing.token`, 'utf8').trim();
  const nodes = await cluster.serve(1, (node) => `admins = ['cert:ops']
    tls = { ca = 'certs/ca.crt', cert = 'certs/db${node}.crt', key = 'certs/db${node}.key' }`);
  cluster.env.LOCKSTEP_TLS_CA = 'certs/ca.crt';
  const [url, ops] = [`https://${nodes[0].http}`, '--tls-cert certs/ops.crt --tls-key certs/ops.key'];
  await cluster.init(ops);
  const openAs = (name) => {
    const path = `${cluster.directory}/certs/${name}`;
    return open(t, url, { clientCertificates: [{ origin: url, certPath: `${path}.crt`, keyPath: `${path}.key` }] });
  };
  const page = await open(t, url);
  const signIn = async (text) => {
    await page.fill('#sign-in input', text);
    await page.click('#sign-in .primary');
  };
  await signIn(token);
  await shows(page, '#rejection', 'no policy yet');

  const shop = `[principals."cert:shop"]\n[namespaces.shop]\nlock = ["cert:shop"]\n`;
  const billing = `[principals."token:billing"]\ntokens = ["${hash}"]\n[namespaces.billing]\nread = ["token:billing"]\n`;
  cluster.write('policy.toml', shop + billing);
  await cluster.run(`policy apply policy.toml ${ops}`);
  for (const namespace of ['shop', 'billing']) {
    const acquire = (owner) => `lease acquire /ls/${namespace}/job --ttl 1h --key-file ${owner} --owner ${owner} ${ops}`;
    await cluster.run(acquire(`${namespace}-holder`));
    cluster.start(acquire(`${namespace}-waiter`));
  }
  const admin = await openAs('ops');
  await shows(admin, '#waits', 'shop-waiter');
  await shows(admin, '#waits', 'billing-waiter');
  await shows(admin, '#cluster', `test cluster ${cluster.id.slice(0, 8)}`);
  assert.equal(await admin.title(), 'test · Lockstep');
  await admin.close();
  await shows(await openAs('stranger'), '#rejection', 'cert:stranger is not in the policy');
  await shows(await openAs('db2'), '#rejection', 'client role');

  await signIn(`lst_${'0'.repeat(64)}`);
  await shows(page, '#rejection', 'not in the policy');
  await screenshots(page, 'sign-in');
  await signIn(token);
  for (const [tenant, own, other] of [[page, 'billing', 'shop'], [await openAs('shop'), 'shop', 'billing']]) {
    await shows(tenant, '#waits', `${own}-waiter`);
    await shows(tenant, '#identity', `:${own}`);
    const response = await tenant.waitForResponse(/api\/overview/);
    assert.doesNotMatch(await response.text(), new RegExp(other));
    await search(tenant, own);
    await shows(tenant, '#holds', new RegExp(`${own}-holder.*as cert:ops`));
    await shows(tenant, '#waits', new RegExp(`${own}-holder.*as cert:ops.*${own}-waiter.*as cert:ops`));
    const holds = await tenant.evaluate(async (path) => {
      const token = sessionStorage.getItem('lockstep-token');
      return (await fetch(`api/holds?path=${path}`, { headers: token ? { authorization: `Bearer ${token}` } : {} })).status;
    }, `/ls/${other}`);
    assert.equal(holds, 403);
    for (const name of [`/ls/${other}/job`, `/ls/${other}`]) {
      await search(tenant, name);
      await shows(tenant, 'h1', new RegExp(`^${name}$`));
      await shows(tenant, '#health', `lacks the \`read\` permission in namespace "${other}"`);
    }
  }
  await page.click('.brand');
  await shows(page, '#waits', 'billing-waiter');
  cluster.write('policy.toml', shop);
  await cluster.run(`policy apply policy.toml ${ops}`);
  await page.locator('#sign-in').waitFor();
  assert.equal(await page.textContent('main'), '');
  assert.equal(await page.evaluate(() => sessionStorage.length), 0);
});

test('a refresh stays cheap with many locks', OPTIONS, async (t) => {
  const [cluster, locks] = [new Cluster(t), Number(LOCKSTEP_DASHBOARD_LOCKS)];
  const url = await cluster.dev('--replicas 1 --cells 1');
  await cluster.ready();
  const leases = new Leases(t, cluster.env.LOCKSTEP_ENDPOINTS);
  const name = (index) => `/ls/bulk${index % 100}/${index}`;
  const acquireAll = async (count, prefix, status) => {
    let next = 0;
    await Promise.all(Array.from({ length: 2_000 }, async () => {
      for (let index; (index = next++) < count; ) {
        const acquire = () => leases.acquire(name(index), `${prefix}-${index}`);
        if ((await acquire()) !== status) await until('a busy cell', async () => (await acquire()) === status);
      }
    }));
  };
  await acquireAll(locks, 'holder', 0);
  const page = await open(t, url);
  await shows(page, '.tiles', locks.toLocaleString('en-US'));
  await acquireAll(locks / 50, 'waiter', 1);
  await shows(page, '#waits tbody tr', 'waiter-0');
  await page.goto('about:blank');

  const shardCpuMs = async () =>
    1000 * (await (await fetch(`${url}/metrics`)).text()).match(/^lockstep_shard_cpu_seconds_total\S* (.*)$/m)[1];
  const median = (values) => values.sort((a, b) => a - b)[values.length >> 1];
  for (const path of ['overview', `lock?name=${name(0)}`, 'holds?path=/ls/bulk0']) {
    const [cpu, latency] = [[], []];
    for (let round = 0; round < 21; round++) {
      const [before, started] = [await shardCpuMs(), performance.now()];
      const response = await fetch(`${url}/api/${path}`);
      assert.equal(response.status, 200);
      assert.doesNotMatch(await response.text(), /"error"/);
      latency.push(performance.now() - started);
      cpu.push((await shardCpuMs()) - before);
      await sleep(20);
    }
    t.diagnostic(`${path}: ${median(latency).toFixed(1)} ms, ${median(cpu).toFixed(2)} ms of shard CPU time`);
    // A page refreshes once a second, so this is 1% of a shard.
    assert.ok(median(cpu) < 10 && median(latency) < 250, path);
  }
  await page.goto(url);
  await shows(page, '#namespaces', 'bulk');
  await screenshots(page, 'large');
  await search(page, 'bulk0');
  await shows(page, '#holds .note', locks / 100 > 1_024 ? 'only among the first 1,024' : '50 of');
});
