// Starts Chromium for the test file that imports it, and drives the dashboard's pages.

import assert from 'node:assert/strict';
import { createRequire } from 'node:module';
import { after } from 'node:test';

import { TIMEOUT_MS } from './cluster.mjs';

/** @typedef {import('playwright-core').Page} Page */

const { CHROMIUM, WORK_DIRECTORY } = process.env;
const { chromium } = createRequire(`${WORK_DIRECTORY}/`)('playwright-core');
const browser = await chromium.launch({ executablePath: CHROMIUM, args: ['--disable-gpu', '--disable-quic'] });
after(() => browser.close());

export const DESKTOP = { width: 1200, height: 800 };
export const PHONE = { width: 390, height: 844 };
export const OPTIONS = { timeout: 1_800_000 };
/** Holds a lock until `lockstep lock` exits and closes the command's input. */
export const HOLD = ['--', 'cat'];

/**
 * Opens a page. The test fails on a script error, a CSP violation, a dialog, a cookie or a foreign request.
 * @type {(t: import('node:test').TestContext, url: string, options?: object) => Promise<Page>}
 */
export async function open(t, url, options = {}) {
  const context = await browser.newContext({ viewport: DESKTOP, ignoreHTTPSErrors: true, ...options });
  const [page, problems] = [await context.newPage(), []];
  page.setDefaultTimeout(TIMEOUT_MS);
  page.on('pageerror', (error) => problems.push(error.message));
  page.on('dialog', (dialog) => problems.push(dialog.message()));
  page.on('console', (it) => it.type() === 'error' && !it.text().startsWith('Failed to load') && problems.push(it.text()));
  page.on('request', (it) => (!it.url().startsWith(url) || it.url().includes('lst_')) && problems.push(it.url()));
  t.after(async () => {
    problems.push(...(await context.cookies()));
    await context.close();
    // Throwing here would skip the other hooks.
    if (problems.length > 0) process.exitCode = 1;
    for (const problem of problems) console.error('browser problem:', problem);
  });
  await page.goto(url);
  return page;
}

/** @type {(page: Page, selector: string, hasText?: string | RegExp) => Promise<void>} */
export const shows = (page, selector, hasText) => page.locator(selector, { hasText }).first().waitFor();

/** @type {(page: Page, text: string) => Promise<void>} */
export async function search(page, text) {
  await page.fill('#search input', text);
  await page.press('#search input', 'Enter');
}

/**
 * Saves a screenshot of each layout, and checks that the page fits it.
 * @type {(page: Page, name: string) => Promise<void>}
 */
export async function screenshots(page, name) {
  const layouts = { phone: [PHONE, 'light'], dark: [DESKTOP, 'dark'], light: [DESKTOP, 'light'] };
  for (const [layout, [viewport, colorScheme]] of Object.entries(layouts)) {
    await page.setViewportSize(viewport);
    await page.emulateMedia({ colorScheme });
    await page.screenshot({ path: `${WORK_DIRECTORY}/screenshots/${name}-${layout}.png`, fullPage: true });
    assert.ok(await page.evaluate(() => document.documentElement.scrollWidth <= innerWidth), `${name} overflows`);
    const isAnyClipped = (tables) => tables.some((it) => it.scrollWidth > it.clientWidth);
    assert.ok(!(await page.locator('.scroll:has(td .id)').evaluateAll(isAnyClipped)), `an id clips a table of ${name}`);
    assert.ok((await page.locator('header').boundingBox()).height < 160, `the header of ${name} is squeezed`);
  }
}
