// Tests the search, the lists, the focus, the phone layout and signing out. Run it with `.ci/dashboard`.

import assert from 'node:assert/strict';
import { readFileSync } from 'node:fs';
import { test } from 'node:test';
import { crc32 } from 'node:zlib';

import { HOLD, OPTIONS, PHONE, open, screenshots, search, shows } from './browser.mjs';
import { Cluster, Leases, until } from './cluster.mjs';

/** @typedef {import('playwright-core').Page} Page */
/** @typedef {import('node:test').TestContext} TestContext */

/** @type {(t: TestContext, cells?: number) => Promise<{ cluster: Cluster, url: string, leases: Leases }>} */
async function start(t, cells = 1) {
  const cluster = new Cluster(t);
  const url = await cluster.dev(`--replicas 1 --cells ${cells}`);
  await cluster.ready();
  return { cluster, url, leases: new Leases(t, cluster.env.LOCKSTEP_ENDPOINTS) };
}

/**
 * Changes the node's replies to `api/<path>` from now on, for states that are slow to reach or hard to time.
 * @type {(page: Page, path: string, change: (reply: any) => void) => Promise<void>}
 */
async function changeReplies(page, path, change) {
  await page.route(`**/api/${path}?*`, async (route) => {
    const json = await fetch(route.request().url()).then((response) => response.json(), () => null);
    if (!json) return route.abort();
    change(json);
    return route.fulfill({ json });
  });
}

/** @type {(page: Page) => Promise<string | null>} */
const focusedLink = (page) => page.evaluate(() => document.activeElement.closest('a')?.textContent ?? null);

test('a search finds a path with or without its slash', OPTIONS, async (t) => {
  const { cluster, url, leases } = await start(t);
  for (let index = 0; index < 100; index++) await leases.acquire(`/ls/inv/orders/${index}`, `picker-${index}`);
  await cluster.run('lease acquire /ls/inv/orders --ttl 1h --key-file key --owner migration');
  await cluster.run('lease release --force --key-file key');
  const page = await open(t, url);
  await search(page, '/ls/inv/orders/');
  await shows(page, '#holds .note', '50 of 100 locks');
  await screenshots(page, 'path');
  await search(page, '/ls/inv/orders');
  await shows(page, '#history', 'migration');
  await screenshots(page, 'path-as-lock');
  await page.getByRole('link', { name: 'locks below this path' }).click();
  await shows(page, '#holds .note', '50 of 100 locks');
});

test('a search for an unused name lists the held locks below it', OPTIONS, async (t) => {
  const { url, leases } = await start(t);
  for (const name of ['orders/1', 'orders/2', 'stock', 'stock/1']) await leases.acquire(`/ls/inv/${name}`, name);
  const page = await open(t, url);
  await shows(page, '#namespaces', 'inv');
  await search(page, '/ls/inv/orders');
  await shows(page, 'h1', '/ls/inv/orders');
  assert.deepEqual(await page.locator('#holds a').allTextContents(), ['/ls/inv/orders/1', '/ls/inv/orders/2']);
  await screenshots(page, 'path-without-slash');
  await page.goBack();
  await shows(page, '#cells');
  await search(page, '/ls/inv/stock');
  await shows(page, '#holders', 'stock');
  await search(page, '/ls/inv/order');
  await shows(page, '#health', 'No recent use');
  // An open page of a lock stays open.
  await leases.acquire('/ls/inv/order/1', 'late');
  for (let refresh = 0; refresh < 3; refresh++) await page.waitForResponse(/api\/lock/);
  await shows(page, '#health', 'No recent use');
});

test('a poll that ends just after a search does not change its result', OPTIONS, async (t) => {
  const { url, leases } = await start(t);
  await leases.acquire('/ls/shop/orders/1', 'picker');
  const page = await open(t, url);
  for (const before of ['/ls/shop/other', '/ls/shop/orders']) {
    await page.goto(`${url}/#lock=${before}`);
    await shows(page, 'h1', `${before} free`);
    // Submits the search in the task that ends a poll, so before the `hashchange` event.
    await page.evaluate(() => {
      const { allSettled } = Promise;
      Promise.allSettled = async (requests) => {
        Promise.allSettled = allSettled;
        const replies = await Promise.allSettled(requests);
        document.querySelector('#search input').value = '/ls/shop/orders';
        document.querySelector('#search').requestSubmit();
        return replies;
      };
    });
    await shows(page, '#holds', 'picker');
  }
});

test('a search for the root shows all namespaces', OPTIONS, async (t) => {
  const { url, leases } = await start(t);
  await leases.acquire('/ls/shop/job', 'importer');
  const page = await open(t, url);
  for (const root of ['/ls/', '/ls', '/']) {
    await search(page, 'shop');
    await shows(page, '#holds', 'importer');
    await search(page, root);
    await page.locator('#holds').waitFor({ state: 'detached' });
    assert.doesNotMatch(await page.innerText('main'), /must start with/);
    await shows(page, '#cells');
  }
});

test('a node that has answered is not shown as down', OPTIONS, async (t) => {
  const { url } = await start(t);
  const page = await open(t, url);
  await changeReplies(page, 'overview', ({ cells: [cell] }) => {
    const [own] = cell.members;
    cell.leader = 2;
    cell.members = [{ ...own, reachable: false }, { ...own, node: 2 }];
  });
  await shows(page, '#health', 'cannot reach node 1');
  assert.doesNotMatch(await page.innerText('main'), /Start |\bdown\b/);
});

test("a namespace's page says that its late sessions are of all namespaces", OPTIONS, async (t) => {
  const { cluster, url } = await start(t);
  const holder = cluster.start('lock /ls/pay/job --ttl 30s', ...HOLD);
  const page = await open(t, url);
  await shows(page, '.tiles .card:first-child dd', /^1$/);
  holder.kill('SIGSTOP');
  await search(page, 'shop');
  await shows(page, 'h1', '/ls/shop');
  await shows(page, '#late', `/${holder.pid}`);
  assert.equal(await page.innerText('#late h2'), 'Late keep-alives in all namespaces');
  await screenshots(page, 'late-elsewhere');
});

test("a lock's page shows that its holder has been asked to release it", OPTIONS, async (t) => {
  const { cluster, url, leases } = await start(t);
  await leases.acquire('/ls/shop/leader', 'hung');
  const page = await open(t, url);
  await search(page, '/ls/shop/leader');
  await shows(page, '#holders', 'hung');
  assert.doesNotMatch(await page.innerText('#holders'), /requested/);
  const [{ token }] = JSON.parse(await cluster.run('get /ls/shop/leader --json')).holders;
  await cluster.run(`revoke /ls/shop/leader ${token}`);
  await shows(page, '#holders', 'release requested');
});

test('a name keeps its spaces', OPTIONS, async (t) => {
  const { url, leases } = await start(t);
  await leases.acquire('/ls/inv/daily  report ', 'reporter');
  const page = await open(t, url);
  await search(page, ' /ls/inv/daily  report ');
  await shows(page, '#holders', 'reporter');
  assert.equal(await page.innerText('h1 .name'), '/ls/inv/daily  report ');
  await screenshots(page, 'space');
  await search(page, 'inv');
  assert.equal(await page.innerText('#holds a'), '/ls/inv/daily  report ');
  assert.ok((await page.locator('#holds a .space').last().boundingBox()).width > 0);
  await search(page, '/ls/inv/other ');
  await shows(page, '#health', 'ends in a space');
});

for (const { cells, perCell, rows, note } of [
  { cells: 1, perCell: 12, rows: 12, note: /^silent for/ },
  { cells: 2, perCell: 10, rows: 16, note: /^16 of 20 sessions/ },
  { cells: 1, perCell: 17, rows: 16, note: /^16 of 16 or more sessions/ },
]) {
  test(`lists count ${cells} x ${perCell} late sessions`, OPTIONS, async (t) => {
    const { cluster, url } = await start(t, cells);
    const page = await open(t, url);
    const holders = Array.from({ length: cells * perCell }, (_, index) => {
      const namespace = [...'abcdefgh'].find((name) => crc32(name) % cells === index % cells);
      return cluster.start(`lock /ls/${namespace}/${index} --ttl 40s`, ...HOLD);
    });
    await shows(page, '.tiles .card:first-child dd', new RegExp(`^${holders.length}$`));
    for (const holder of holders) holder.kill('SIGSTOP');
    await shows(page, `#late:has(tbody tr:nth-child(${rows}):last-child) .note`, note);
    await screenshots(page, `late-${holders.length}`);
  });
}

test('lists of waits and namespaces say how much they omit', OPTIONS, async (t) => {
  const { url, leases } = await start(t);
  const page = await open(t, url);
  let locks = 0;
  for (const [total, waits, namespaces] of [
    [12, /^\d+ of 12 locks/, /^10 of 12 namespaces/],
    [140, /^\d+ of \d+ or more locks/, /^(9|10) of \d+ or more namespaces/],
  ]) {
    for (; locks < total; locks++) {
      for (const owner of ['holder', 'waiter']) await leases.acquire(`/ls/team${locks}/job`, `${owner}-${locks}`);
    }
    await shows(page, '#waits .note', waits);
    await shows(page, '#namespaces .note', namespaces);
    assert.equal(parseInt(await page.textContent('#waits .note'), 10), await page.locator('#waits tbody tr').count());
  }
  await shows(page, '.tiles .card:first-child dd', /^140$/);
  // A tenant gets no row for the namespaces beyond a cell's limit.
  await changeReplies(page, 'overview', ({ activity, cells }) => {
    activity.namespaces = activity.namespaces.filter((row) => row.name);
    cells.push({ cell: 1, error: 'no leader' });
  });
  await shows(page, '#waits .note', /or more locks.*excludes 1 unavailable cell/);
  await changeReplies(page, 'overview', ({ activity, cells }) => {
    activity.namespaces = activity.namespaces.filter((row) => row.name);
    cells[0].partial = true;
  });
  await shows(page, '#late .note', 'may be incomplete');
  await shows(page, '.tiles .card:first-child dd', /^128\+$/);
});

test('lists of pools, workers and delays say how much they omit', OPTIONS, async (t) => {
  const { cluster, url } = await start(t);
  for (let pool = 0; pool < 9; pool++) {
    cluster.start(`lock /ls/shop/pool${pool}/members --shared --value`, 'count=4 id=pod', ...HOLD);
  }
  const page = await open(t, url);
  await shows(page, '#partitions .note', /^8 of 9 pools/);
  await changeReplies(page, 'overview', ({ activity }) => (activity.workers_partial = true));
  await shows(page, '#partitions .note', /^8 of 9 or more pools/);
  await shows(page, '#partitions td:last-child', /^1\+$/);
  await search(page, 'shop');
  await shows(page, '#workers .note', /^9 of 9 or more workers/);
  const delays = Array.from({ length: 128 }, (_, index) => ({ session: `${index}`, token: `${index}`, left_ms: 5000 }));
  await changeReplies(page, 'lock', (lock) => Object.assign(lock, { delays, delays_total: 130 }));
  await search(page, '/ls/shop/job');
  await shows(page, '#delays .note', 'first 128 of 130');
});

test('the focus stays with its lock', OPTIONS, async (t) => {
  const { cluster, url, leases } = await start(t);
  for (const name of ['a', 'b', 'c', 'd']) await cluster.run(`lease acquire /ls/shop/${name} --ttl 1h --key-file ${name}`);
  const page = await open(t, url);
  await search(page, 'shop');
  await page.focus('#holds tbody tr:nth-child(2) a');
  await cluster.run('lease release --force --key-file a');
  await shows(page, '#holds tbody tr:first-child', '/ls/shop/b');
  assert.equal(await focusedLink(page), '/ls/shop/b');

  await changeReplies(page, 'holds', ({ locks }) => locks.reverse());
  await shows(page, '#holds tbody tr:last-child', '/ls/shop/b');
  assert.equal(await focusedLink(page), '/ls/shop/b');

  // This adds a banner, a card, and a second link to the focused lock.
  cluster.start('lock /ls/shop/pool/members --shared --value', 'count=4 id=pod stuck=1', ...HOLD);
  await leases.acquire('/ls/shop/b', 'waiter');
  for (const selector of ['#incidents', '#workers', '#waits a']) await shows(page, selector);
  assert.equal(await page.textContent('#holds a:focus'), '/ls/shop/b');

  await page.context().setOffline(true);
  await shows(page, '.stale');
  assert.equal(await page.textContent('#holds a:focus'), '/ls/shop/b');
  await page.context().setOffline(false);
  await page.locator('.stale').waitFor({ state: 'detached' });
  await page.keyboard.press('Enter');
  await shows(page, 'h1', '/ls/shop/b');
});

test('the focus passes to no other link when its own disappears', OPTIONS, async (t) => {
  const { cluster, url } = await start(t);
  const workers = [];
  for (const pool of ['a', 'b', 'c']) {
    workers.push(cluster.start(`lock /ls/shop/${pool}/members --shared --value`, 'count=4 id=pod stuck=1', ...HOLD));
    await until('the grant', async () => (await cluster.run(`get /ls/shop/${pool}/members`)).includes('stuck'));
  }
  const page = await open(t, url);
  await search(page, 'shop');
  await shows(page, '#holds tbody tr:nth-child(3)');
  const address = page.url();
  for (const [index, list] of ['#holds', '#incidents'].entries()) {
    const link = page.locator(`${list} a`, { hasText: `/ls/shop/${'ab'[index]}` });
    await link.first().focus();
    workers[index].stdin.end();
    await link.first().waitFor({ state: 'detached' });
    assert.equal(await focusedLink(page), null);
    await page.keyboard.press('Enter');
    assert.equal(page.url(), address);
  }
});

test('long names are readable on a phone', OPTIONS, async (t) => {
  const { cluster, url } = await start(t);
  const namespace = 'warehouse-fulfilment-production';
  const name = `/ls/${namespace}/orders/eu-central-1/7f3c9a52-1b0e-4d7a-9c55-2e8f6b1d4a90`;
  const lease = (owner) => `lease acquire ${name} --ttl 1h --key-file ${owner} --owner order-reconciler-7d9f8b6c5d-${owner}.prod.internal/41872`;
  await cluster.run(lease('b8wtn'));
  await cluster.run('lease release --force --key-file b8wtn');
  await cluster.run(lease('x2k4q'));
  cluster.start(lease('m7zp9'));
  const value = 'count=16 id=shipment-dispatcher-5c7b9d4f68-q2w8r stuck=4,5';
  cluster.start(`lock /ls/${namespace}/shipment-dispatch/members --shared --value`, value, ...HOLD);
  const page = await open(t, url);
  const narrowNames = (names) => names
    .filter((it) => it.checkVisibility() && it.getBoundingClientRect().width < Math.min(200, 5 * it.textContent.length))
    .map((it) => it.textContent);
  for (const [view, text, selectors] of [
    ['overview', null, ['#waits a', '#partitions']],
    ['path', namespace, ['#holds', '#workers']],
    ['lock', name, ['#queue bdi', '#history bdi']],
  ]) {
    if (text) await search(page, text);
    for (const selector of selectors) await shows(page, selector);
    await page.setViewportSize(PHONE);
    assert.deepEqual(await page.locator('td bdi').evaluateAll(narrowNames), []);
    await screenshots(page, `long-${view}`);
  }
});

test('nothing of a viewer remains for the next one', OPTIONS, async (t) => {
  const cluster = new Cluster(t);
  await cluster.run('cert ca test');
  for (const node of [1, 2, 3]) await cluster.run(`cert node db${node} --host 127.0.0.${node + 1}`);
  await cluster.run('cert client ops');
  const nodes = await cluster.serve(1, (node) => `admins = ['cert:ops']
    tls = { ca = 'certs/ca.crt', cert = 'certs/db${node}.crt', key = 'certs/db${node}.key' }`);
  cluster.env.LOCKSTEP_TLS_CA = 'certs/ca.crt';
  const [url, ops] = [`https://${nodes[0].http}`, '--tls-cert certs/ops.crt --tls-key certs/ops.key'];
  await cluster.init(ops);
  const policies = {};
  for (const team of ['billing', 'shop']) {
    const hash = (await cluster.run(`token create ${team}.token`)).trim();
    policies[team] = `[principals."token:${team}"]\ntokens = ["${hash}"]\n[namespaces.${team}]\nread = ["token:${team}"]\n`;
  }
  const apply = (policy) => {
    cluster.write('policy.toml', policy);
    return cluster.run(`policy apply policy.toml ${ops}`);
  };
  await apply(policies.billing + policies.shop);
  await cluster.run(`lease acquire /ls/billing/payroll --ttl 1h --key-file key --owner clerk ${ops}`);

  const signIn = async (page, team) => {
    await page.fill('#sign-in input', readFileSync(`${cluster.directory}/${team}.token`, 'utf8').trim());
    await page.click('#sign-in .primary');
    await shows(page, '#identity', `token:${team}`);
  };
  const browse = async (page) => {
    await page.click('.brand');
    await shows(page, '.legend', /Requests \d/);
    await search(page, 'billing');
    await page.click('#holds a');
    await shows(page, '#holders', 'clerk');
    await page.fill('#search input', '/ls/billing/bonus');
  };
  const assertNoTrace = async (page, pattern = /billing|payroll|clerk/) => {
    const traces = await page.evaluate(() => [
      location.href, document.documentElement.outerHTML, JSON.stringify([sessionStorage, localStorage]),
      ...[...document.querySelectorAll('input')].map((input) => input.value),
    ]);
    assert.deepEqual(traces.filter((trace) => pattern.test(trace)), []);
  };

  const page = await open(t, url);
  // A link that was opened before signing in belongs to no earlier viewer.
  await page.goto(`${url}/#lock=/ls/billing/payroll`);
  await signIn(page, 'billing');
  await shows(page, '#holders', 'clerk');
  await browse(page);
  await page.click('#token');
  await shows(page, '#sign-in');
  await assertNoTrace(page);
  assert.deepEqual(await page.evaluate(() => [document.title, sessionStorage.length]), ['Lockstep', 0]);
  // With a constant time, the next viewer's replies add no sample.
  await page.evaluate(() => {
    const { json } = Response.prototype;
    Response.prototype.json = async function () {
      return { ...(await json.call(this)), now_ms: 1 };
    };
  });
  await signIn(page, 'shop');
  assert.equal(await page.getAttribute('path.series-0', 'd'), '');
  await page.goBack();
  await page.waitForURL((it) => it.hash === '');
  await assertNoTrace(page);

  const path = `${cluster.directory}/certs/ops`;
  const admin = await open(t, url, { clientCertificates: [{ origin: url, certPath: `${path}.crt`, keyPath: `${path}.key` }] });
  await browse(admin);
  await admin.click('#token');
  await admin.click('#cancel');
  await shows(admin, '#holders', 'clerk');
  await admin.click('#token');
  await signIn(admin, 'shop');
  await assertNoTrace(admin);

  const revoked = await open(t, url);
  await signIn(revoked, 'billing');
  await browse(revoked);
  await apply(policies.shop);
  await shows(revoked, '#sign-in');
  // The reason for the rejection may name the principal, until the next viewer signs in.
  await assertNoTrace(revoked, /(?<!token:)billing|payroll|clerk/);
  await signIn(revoked, 'shop');
  await assertNoTrace(revoked);
});
