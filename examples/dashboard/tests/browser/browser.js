// Chromium, with a record of all that must never happen in it.
const assert = require('node:assert/strict');
const fs = require('node:fs');
const { chromium } = require('playwright-core');
const axe = require('axe-core');

const { DASHBOARD, ROUTER, PICTURES } = process.env;
const DESKTOP = { width: 1180, height: 720 };
const PHONE = { width: 360, height: 740 };
// How long a loaded machine may take for what is usually a matter of a second.
const PATIENCE = 60_000;

const launch = () =>
  chromium.launch({
    executablePath: '/usr/bin/chromium',
    args: [`--host-resolver-rules=MAP *.flynn.localhost ${ROUTER}`, '--ignore-certificate-errors', '--no-proxy-server'],
  });

// A person's browser window. `page.faults` collects errors, violations of the content policy and requests to other hosts.
async function visitor(browser) {
  const context = await browser.newContext({ baseURL: DASHBOARD, viewport: DESKTOP });
  context.setDefaultTimeout(PATIENCE);
  const page = await context.newPage();
  page.faults = [];
  page.on('pageerror', (error) => page.faults.push(`${page.url()}: ${error}`));
  page.on('dialog', (dialog) => page.faults.push(`a script ran: ${dialog.message()}`));
  // Chromium reports violations here. Failed requests are noted below, with their address.
  page.on('console', (it) => it.type() === 'error' && !it.text().startsWith('Failed to load') && page.faults.push(`${page.url()}: ${it.text()}`));
  page.on('response', (it) => it.status() >= 400 && page.faults.push(`${it.status()} ${new URL(it.url()).pathname}`));
  page.on('request', (it) => it.url().startsWith(`${DASHBOARD}/`) || page.faults.push(`foreign: ${it.url()}`));
  return page;
}

// Exactly these faults have happened since the last call.
const expectFaults = (page, ...expected) => assert.deepEqual(page.faults.splice(0), expected);

const button = (page, name) => page.getByRole('button', { name, exact: true });
const field = (page, name) => page.getByLabel(new RegExp(`^\\s*${name}\\s*$`));
const sees = (within, text) => within.getByText(text).first().waitFor();

async function confirm(page, name) {
  await button(page, name).click();
  await button(page, 'Yes').click();
}

async function picture(page, name) {
  fs.mkdirSync(PICTURES, { recursive: true });
  await page.evaluate(() => (document.getElementById('done').hidden = true));
  // To hide the caret, Playwright would add a style, which the policy forbids.
  await page.screenshot({ path: `${PICTURES}/${name}.png`, fullPage: true, caret: 'initial' });
}

// The page passes axe-core by day on a desktop and by night on a phone, where nothing reaches beyond the screen.
async function inspect(page, name, { onPhone = false } = {}) {
  await page.evaluate(axe.source);
  for (const [viewport, colorScheme] of [[DESKTOP, 'light'], [PHONE, 'dark']]) {
    await page.setViewportSize(viewport);
    await page.emulateMedia({ colorScheme });
    await page.evaluate(() => new Promise((drawn) => requestAnimationFrame(() => requestAnimationFrame(drawn))));
    const { violations } = await page.evaluate(() => axe.run({ preload: false, resultTypes: ['violations'] }));
    assert.deepEqual(violations.map((it) => `${it.id}: ${it.nodes[0].html}`), [], `${name}, ${colorScheme}`);
    assert.ok((await page.evaluate(() => document.documentElement.scrollWidth)) <= viewport.width, `${name} is too wide`);
    if (viewport === DESKTOP) await picture(page, name);
    else if (onPhone || !process.env.FLYNN_GALLERY) await picture(page, `${name}-phone`);
  }
  await page.setViewportSize(DESKTOP);
}

module.exports = { launch, visitor, expectFaults, button, field, sees, confirm, inspect };
